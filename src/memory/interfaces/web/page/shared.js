// Shared memories: labels, notices, the filter, and the choice of where a new fact goes.
//
// A place is an object with a `space` and a `memory_id`, such as a list entry. The server only sets
// `memory_id` if the user has a shared memory.

const PERSONAL = 'personal';
// The space that holds the facts of an attached shared memory, and that any store can create.
const DEFAULT_SPACE = 'default';

let sharedMemories = []; // From the latest list.

const isShared = ({ memory_id }) => !!memory_id && memory_id !== PERSONAL;
// Returns the shared memory that the server was started on, if it was not the personal one.
const servedShared = () => sharedMemories.find(({ is_served }) => is_served);
const isAttached = place => isShared(place) && place.memory_id !== servedShared()?.id;
// Returns the parameters that identify a place in a request or a link.
const placeParams = ({ space, memory_id }) => ({ ...space && { space }, ...memory_id && { memory: memory_id } });
// Says where a change was made, if that is not the personal memory.
const reach = place => isShared(place) ? ` in the shared memory ${place.memory}` : '';
// Returns the text of a button that changes a place.
const actionLabel = (action, place) => isShared(place) ? `${action} for all members` : action;

// Appends the memory that an entry is in, and its author.
function addBadge(parent, entry) {
  if (!entry.memory) return;
  const text = entry.author ? `${entry.memory} · by ${entry.author}` : entry.memory;
  add(parent, 'bdi', text, { className: isShared(entry) ? 'badge shared' : 'badge' });
}

function addNotices(parent, notices = []) {
  for (const notice of notices) add(parent, 'p', `Warning: ${notice}`, { className: 'bad', dir: 'auto' });
}

// Reports what the shared memories keep of personal facts that are deleted or erased.
function addSharedMatches(parent, { shared_matches = [], notices }) {
  for (const { memory, count: matches } of shared_matches) {
    const text = `The shared memory ${memory} also has ${count(matches, 'match', 'matches')}, which this does not remove.`;
    add(parent, 'p', text, { className: 'message' });
  }
  addNotices(parent, notices);
}

// Reports the shared copies that keep the old text of a corrected fact, each with a button to correct it.
function addOutdatedCopies(parent, { outdated_copies = [], notices }, text) {
  for (const copy of outdated_copies) {
    const line = add(parent, 'p', `The shared memory ${copy.memory} still has the old text. `, { className: 'message' });
    // The user has not seen the other versions of a conflict.
    if (!copy.is_conflict) addButton(line, actionLabel('Correct the copy', copy), () => correct(copy, copy.revision, text));
  }
  addNotices(parent, notices);
}

// Returns the id of the memory that the page is restricted to. A space alone is in the served store.
function filteredMemory() {
  const { memory = '', space } = Object.fromEntries(urlParams());
  if (!memory) return space && sharedMemories.length ? servedShared()?.id ?? PERSONAL : '';
  return sharedMemories.find(({ name }) => name === memory)?.id ?? memory;
}

const memoryIds = () => [...servedShared() ? [] : [PERSONAL], ...sharedMemories.map(({ id }) => id)];
const memoryName = id => id === PERSONAL ? id : sharedMemories.find(memory => memory.id === id)?.name ?? 'unavailable';

// Shows the notices and the memory filter of a list.
function showSharedMemories({ shared = [], notices, overdue, unsent, warnings }) {
  sharedMemories = shared;
  $('notices').replaceChildren();
  addNotices($('notices'), notices);
  addNotices($('notices'), overdue);
  addNotices($('notices'), unsent);
  addNotices($('notices'), warnings);

  const selected = filteredMemory();
  setOptions($('in'), [...new Set(['', ...memoryIds(), selected])], selected, id => id ? memoryName(id) : 'All memories');
  $('in').parentElement.hidden = memoryIds().length === 1 && !urlParams().get('memory');
}

// Returns the place that the form adds a fact to.
function addPlace() {
  const id = $('add-memory').value;
  const place = sharedMemories.length ? { memory_id: id, memory: memoryName(id) } : {};
  return { ...place, space: isAttached(place) ? DEFAULT_SPACE : $('add-space').value };
}

// Says who will see a new fact.
function showAudience() {
  const place = addPlace();
  const audience = $('add-audience');
  $('add-space').parentElement.hidden = isAttached(place) || $('add-space').length === 1;
  $('add-space').required = !isAttached(place);
  audience.hidden = !place.memory_id;
  audience.className = isShared(place) ? 'small message' : 'small quiet';
  audience.textContent = isShared(place) ? `All current and future members of ${place.memory} will see this` : 'Only you will see this';

  const members = sharedMemories.find(({ id }) => id === place.memory_id)?.members;
  if (members?.shown.length) {
    audience.append('. Known members: ');
    join(audience, [...members.shown, members.omitted && count(members.omitted, 'other')], ', ');
  }
  audience.append('.');
}

// Offers the memories in the form. Only the user selects a shared one: the page's filter does not.
function showAddMemories() {
  const select = $('add-memory');
  const ids = memoryIds();
  setOptions(select, ids, ids.includes(select.value) ? select.value : ids[0], memoryName);
  select.parentElement.hidden = ids.length === 1;
  showAudience();
}
