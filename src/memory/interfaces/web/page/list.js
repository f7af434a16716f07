// Searching, filtering and listing facts. The URL holds the state of the page.

const DEBOUNCE_MS = 250;
const RETRY_MS = 3000;
const POLL_MS = 2000;
const FIRST_FACTS = 50, MORE_FACTS = 200;
// The ids of the filter fields, which are also their names in the page's URL.
const FILTERS = ['from', 'to', 'source'];

// Appends text with the search terms highlighted.
function addHighlighted(parent, text) {
  const terms = foldText(urlParams().get('query') ?? '').match(/[\p{L}\p{N}]{3,}/gu) ?? [];
  const isMatch = word => terms.some(term => word.startsWith(term.slice(0, Math.max(3, term.length - 3))));
  for (const part of text.split(/([\p{L}\p{M}\p{N}]{3,})/u)) {
    if (isMatch(foldText(part))) add(parent, 'mark', part);
    else parent.append(part);
  }
}

function addSources(parent, { shown, omitted }) {
  join(parent, [...new Set(shown.map(formatSession))], ', ');
  if (omitted) parent.append(` and ${count(omitted, 'other')}`);
}

function addLink(parent, name, place) {
  add(add(parent, 'bdi'), 'a', name, { href: buildUrl('memories', { about: name, ...placeParams(place) }) });
}

let isComplete = false; // Whether the user has asked for all topics, relations and changes.
const completeness = () => isComplete ? { complete: 'yes' } : {};

// Ends a list with a button for the items that the server has left out.
function addRest(list, omitted) {
  if (omitted) addButton(add(list, 'li'), `Show ${number(omitted)} more`, () => { isComplete = true; return search(); }, 'small');
}

// Lists the relations of an entity, with a link to the entity at the other end of each.
function addRelations(list, { shown, omitted }, name, place) {
  for (const relation of shown) {
    const { from, relationType, to, memory_id = place.memory_id } = relation;
    const row = add(list, 'li');
    [from, relationType, to].forEach((text, index) => {
      if (index) row.append(' ');
      if (index === 1 || text === name) add(row, 'bdi', text);
      else addLink(row, text, { space: place.space, memory_id });
    });
    addBadge(row, relation);
  }
  addRest(list, omitted);
}

function addHistory(list, { shown, omitted }) {
  for (const change of shown) {
    const row = add(list, 'li');
    if (change.time !== null) add(row, 'span', `${time(change.time)} `, { className: 'quiet' });
    join(row, [change.node]);
    const parts = [];
    if (change.sources.shown.length) parts.push(() => { row.append('from '); addSources(row, change.sources); });
    if (change.is_removal) parts.push(() => row.append('deleted'));
    else if (change.removed) parts.push(() => row.append(`${count(change.removed, 'source')} removed`));
    if (formatConfidence(change.confidence)) parts.push(() => row.append(formatConfidence(change.confidence)));
    if (change.text !== null) parts.push(() => { row.append('“'); add(row, 'bdi', change.text); row.append('”'); });
    if (!parts.length) parts.push(() => row.append(change.is_partial ? 'an older change whose details are no longer available' : 'replaced older changes'));
    parts.forEach((part, index) => { row.append(index ? ', ' : change.node ? ': ' : ''); part(); });
  }
  addRest(list, omitted);
  if (shown.some(change => change.is_partial)) add(list, 'li', 'Earlier changes may be missing.', { className: 'quiet' });
}

// Loads and shows the details of a fact when it is expanded.
async function showDetails(item, memory) {
  const list = item.querySelector('dl');
  const { pattern, about, type } = memory;
  const row = name => { add(list, 'dt', name); return add(list, 'dd'); };
  list.replaceChildren();
  item.querySelector('.versions').hidden = item.querySelector('.buttons').hidden = true;
  if (about !== null) {
    const subject = row('About');
    addLink(subject, about, memory);
    if (type) { subject.append(', '); add(subject, 'bdi', type); }
  }
  if (memory.memory) join(row('Memory'), [memory.memory, isShared(memory) && 'shared']);
  if (memory.author) join(row('Author'), [memory.author]);
  if (memory.sources.shown.length) addSources(row('Sources'), memory.sources);
  if (memory.first_said !== null) row('First recorded').append(time(memory.first_said));
  if (memory.last_confirmed !== null) row('Last confirmed').append(time(memory.last_confirmed));
  if (formatConfidence(memory.confidence)) row('Confidence').append(percent(memory.confidence));
  const placeholder = row('History');
  placeholder.textContent = 'Loading';
  try {
    const details = await fetchJson(buildUrl('memory.json', { ...placeParams(memory), pattern, ...completeness() }));
    const { text, other_texts, relations, history } = details;
    placeholder.previousSibling.remove();
    placeholder.remove();
    if (text !== memory.text) {
      const full = add(row('Full text'), 'p', '', { className: 'full', dir: 'auto', tabIndex: 0 });
      addHighlighted(full, text);
      full.scrollTop = (full.querySelector('mark')?.offsetTop ?? 0) - full.offsetTop;
    }
    if (other_texts.shown.length && memory.is_fact) {
      addVersions(item.querySelector('.versions'), memory, details);
    } else if (other_texts.shown.length) {
      const others = row('Other versions');
      for (const other of other_texts.shown) add(others, 'p', other, { className: 'full', dir: 'auto' });
      if (other_texts.omitted) add(others, 'p', `and ${count(other_texts.omitted, 'other version')} (not shown)`, { className: 'quiet' });
    }
    if (relations.shown.length) addRelations(add(row('Relations'), 'ul', '', { role: 'list' }), relations, about, memory);
    addHistory(add(row('History'), 'ol', '', { role: 'list' }), history);
    addEditButtons(item, memory, details);
  } catch (error) {
    placeholder.textContent = `Not available: ${errorMessage(error)}`;
    placeholder.className = 'bad';
  }
}

function showTopics(topics, spaces) {
  const list = $('topics').querySelector('ul');
  $('topics').hidden = !topics?.shown.length;
  list.replaceChildren();
  for (const topic of topics?.shown ?? []) {
    const { name, space, memories } = topic;
    const item = add(list, 'li');
    addLink(item, name, topic);
    add(item, 'span', ` ${number(memories)}${spaces > 1 && !isAttached(topic) ? ` in ${space}` : ''}`, { className: 'quiet small' });
    if (isShared(topic)) addBadge(item, topic);
  }
  addRest(list, topics?.omitted);
}

// Lists deleted facts, with buttons to restore or erase them.
function showDeleted({ node, deleted }) {
  $('node').textContent = node ? ` – ${node}` : '';
  $('title').textContent = 'Deleted in the last 90 days';
  $('all').hidden = false;
  for (const id of ['add', 'conflicts', 'topics', 'relations', 'forget', 'erase-topic', 'topic-note']) $(id).hidden = true;
  for (const id of FILTERS) $(id).parentElement.hidden = true;
  $('filtering').hidden = $('in').parentElement.hidden;
  $('more').hidden = !deleted.omitted;
  $('summary').classList.remove('bad');
  const total = deleted.shown.length + deleted.omitted;
  $('summary').textContent = total ? `${count(total, 'fact', 'facts')}, most recently deleted first` : 'No deleted facts';
  $('memories').replaceChildren();
  // Facts that were deleted together are restored together.
  const groups = Map.groupBy(deleted.shown, ({ deletion }) => deletion);
  for (const group of groups.values()) {
    const [place] = group;
    const { deleted: at, by, deletion_size: size } = place;
    const row = add($('memories'), 'li');
    for (const { about, text } of group) {
      const line = add(row, 'p', '', { dir: 'auto' });
      if (!text.startsWith(about)) add(line, 'span', `${about}: `, { className: 'quiet' });
      line.append(text);
    }
    if (size > group.length) add(row, 'p', `and ${count(size - group.length, 'other')}`, { className: 'quiet' });
    const origin = add(row, 'p', '', { className: 'quiet small' });
    addBadge(origin, place);
    join(origin, [`deleted ${time(at)}`, formatSession(by)]);
    const patterns = group.map(memory => memory.pattern);
    const all = size > 1 ? ` all ${number(size)}` : '';
    addButton(row, actionLabel(`Restore${all}`, place), undoAction(place, place.pattern, urlParams().get('query') ?? ''));
    addButton(row, actionLabel(size > group.length ? `Erase these ${number(group.length)}` : `Erase${all}`, place), () => erase(place, { patterns }), 'bad');
  }
}

// Formats the dates of a fact. The second one is left out if it is the same day.
function formatDates({ first_said, last_confirmed }) {
  const [first, last] = [first_said, last_confirmed].map(seconds => seconds === null ? '' : day(seconds));
  return [first && `recorded ${first}`, last && last !== first && `confirmed ${last}`];
}

function showConflictsLink(conflicts) {
  const link = $('conflicts').firstElementChild;
  link.textContent = `${count(conflicts, 'fact has', 'facts have')} conflicting versions`;
  link.href = buildUrl('memories', { conflicts: 'yes' });
  $('conflicts').hidden = !conflicts || urlParams().has('conflicts');
}

function show(response) {
  const { node, spaces, topics, memories, has_more, relations, conflicts } = response;
  const isFiltered = [...FILTERS, 'conflicts'].some(name => urlParams().get(name));
  const [query, about, space] = ['query', 'about', 'space'].map(name => urlParams().get(name) ?? '');
  $('node').textContent = node ? ` – ${node}` : '';
  $('title').textContent = about || (urlParams().has('conflicts') ? 'Conflicts' : 'Facts');
  document.title = `${about || query || 'Facts'} – ${node || 'consilience'}`;
  $('type').textContent = memories.find(({ type }) => type)?.type ?? '';
  $('type').hidden = !about || !$('type').textContent;
  $('all').hidden = !about && !query && !isFiltered && !urlParams().get('memory');
  $('deleted').hidden = false;
  $('more').hidden = !has_more;
  // These buttons ignore the filters, so they would affect facts that are not listed.
  showTopicButtons(about, isFiltered ? [] : memories, response.topic_revision);
  showAddForm(response);
  showConflictsLink(conflicts);
  showTopics(topics, spaces);
  $('relations').replaceChildren();
  $('relations').hidden = !relations?.shown.length;
  if (relations) addRelations($('relations'), relations, about, { space });

  const everything = !sharedMemories.length ? 'in this store' : filteredMemory() ? `in ${memoryName(filteredMemory())}` : 'in total';
  const scope = query.trim() || isFiltered ? 'found' : about ? 'about this topic' : everything;
  const facts = memories.filter(({ is_entity }) => !is_entity).length;
  const total = facts ? `${count(facts, 'fact', 'facts')} ${scope}` : `No facts ${scope}`;
  const order = query.trim() ? 'best match' : 'most recently confirmed';
  $('summary').textContent = has_more ? `The ${number(query.trim() ? memories.length : facts)} ${query.trim() ? 'best matches' : 'most recently confirmed facts'}`
    : facts > 1 ? `${total}, ${order} first` : total;
  $('summary').classList.remove('bad');

  // The rows are replaced, but the user keeps their place.
  const rows = () => [...$('memories').children];
  const opened = new Set(rows().filter(row => row.querySelector('[open]') && !row.dataset.isAutomatic).map(row => row.dataset.key));
  const focused = rows().find(row => row.contains(document.activeElement))?.dataset.key;
  $('memories').replaceChildren(...memories.map(memory => {
    const row = $('memory').content.firstElementChild.cloneNode(true);
    const key = row.dataset.key = factKey(memory);
    const [text, line] = row.querySelector('summary').children;
    addHighlighted(text, memory.text);
    if (memory.is_pinned) add(line, 'span', 'pinned', { className: 'badge' });
    addBadge(line, memory);
    join(line, [
      about || memory.text.startsWith(memory.about) ? '' : memory.about,
      ...formatDates(memory),
      memory.sources.shown.length ? formatSession(memory.sources.shown.at(-1)) : '',
      formatConfidence(memory.confidence),
      memory.is_conflict ? 'has conflicting versions' : '',
      memory.has_corrected_copy ? 'shared copy was corrected' : '',
      spaces > 1 && !isAttached(memory) ? `in ${memory.space}` : '',
    ]);
    row.firstElementChild.addEventListener('toggle', ({ target }) => target.open && showDetails(row, memory));
    row.firstElementChild.open = memories.length === 1 || opened.has(key) || drafts.has(key);
    if (memories.length === 1) row.dataset.isAutomatic = true;
    return row;
  }));
  rows().find(row => focused && row.dataset.key === focused)?.querySelector('summary').focus({ preventScroll: true });
}

let latestRequest = 0; // Responses to earlier requests are discarded.
let limit = FIRST_FACTS; // The number of facts to show.

// Requests `limit` facts, in as many parts as the server needs.
async function fetchList(path, values) {
  const rowsOf = response => response.deleted?.shown ?? response.memories;
  const rows = [];
  for (;;) {
    const response = await fetchJson(buildUrl(path, { ...values, offset: rows.length, count: limit - rows.length }));
    rowsOf(response).unshift(...rows.splice(0));
    rows.push(...rowsOf(response));
    if (rows.length >= limit || !(response.deleted?.omitted ?? response.has_more)) return response;
  }
}

// Returns local midnight, `days` after a date such as 2026-12-01. Other text is passed to the server.
function startOfDay(date, days = 0) {
  const start = new Date(`${date}T00:00`);
  start.setDate(start.getDate() + days);
  return start.toJSON() ?? date;
}

async function search(isBusy = () => false) {
  const request = ++latestRequest;
  try {
    const { deleted, query = '', about = '', memory = '', space = '', from = '', to = '', source = '', conflicts = '' } = Object.fromEntries(urlParams());
    const filters = { since: startOfDay(from), before: startOfDay(to, 1), source, conflicts };
    const response = await (deleted ? fetchList('deleted.json', { query, memory })
      : fetchList('memories.json', { query, about, memory, space, only_facts: 'yes', ...filters, ...completeness() }));
    if (request !== latestRequest || isBusy()) return;
    showSharedMemories(response);
    (deleted ? showDeleted : show)(response);
  } catch (error) {
    if (request !== latestRequest) return;
    $('summary').textContent = `Cannot load facts: ${errorMessage(error)}`;
    $('summary').classList.add('bad');
    // Retry, because another process may be about to take over serving the web UI.
    setTimeout(() => request === latestRequest && search(), RETRY_MS);
  }
}

let sourceNames = []; // The choices of the source filter.

function showSourceFilter() {
  const selected = urlParams().get('source') ?? '';
  setOptions($('source'), [...new Set(['', ...sourceNames, selected])], selected, name => formatSource(name) || 'All sources');
}

async function loadSources() {
  // If the node is not responding, search() reports it.
  const response = await fetchJson(buildUrl('sources.json')).catch(() => null);
  sourceNames = response?.sources.shown ?? sourceNames;
  showSourceFilter();
}

const refresh = isBusy => Promise.all([search(isBusy), loadSources(), loadProjects(), showPreview()]);

// Reloads the page's content after a change, but not while the user has a fact open.
async function followChanges(shown) {
  const isBusy = () => document.hidden || document.querySelector(
    'dialog[open], #memories button:focus-visible, #memories [open] textarea, #memories > li:not(:only-child) [open]');
  const { version = shown } = document.hidden ? {} : await fetchJson(buildUrl('version.json'))
    .catch(({ name }) => name === 'Expired' ? { version: name } : {});
  const isOutdated = !!shown && version !== shown;
  let mustWait = isOutdated && isBusy();
  // The user can also open a fact while the response is on its way.
  if (isOutdated && !mustWait) await refresh(() => (mustWait = isBusy()));
  setTimeout(followChanges, POLL_MS, mustWait ? shown : version);
}

async function showMore() {
  const before = $('memories').children.length;
  // A long list grows faster, because all of it is loaded again.
  limit += Math.max(MORE_FACTS, limit);
  await search();
  $('memories').children[before]?.querySelector('summary, button').focus();
}

let debounceTimer;

// Puts the search form into the URL, and searches. `scope` holds the parameters to keep.
function submit(scope, method = 'replaceState') {
  clearTimeout(debounceTimer);
  const fields = ['query', ...FILTERS].map(id => [id, $(id).value]);
  const values = [...Object.entries(scope), ...fields].filter(([, value]) => value);
  limit = FIRST_FACTS;
  $('done').replaceChildren();
  history[method](null, '', buildUrl('memories', Object.fromEntries(values)));
  search();
}

function submitQuery() {
  const { about, deleted, memory } = Object.fromEntries(urlParams());
  // On a topic page, add a history entry so that the Back button returns to the topic.
  submit({ deleted, memory: about ? '' : memory }, about ? 'pushState' : 'replaceState');
}

function submitFilters({ target }) {
  const { about, deleted, conflicts, memory, space } = Object.fromEntries(urlParams());
  // A space belongs to one memory, so it does not carry over to another.
  const place = target === $('in') ? { memory: target.value } : { memory, space };
  submit({ about, ...place, deleted, conflicts });
}

// Fills the search form from the URL, and loads the page's content.
function load() {
  for (const id of ['query', 'from', 'to']) $(id).value = urlParams().get(id) ?? '';
  $('filtering').open ||= FILTERS.some(name => urlParams().get(name));
  showSourceFilter();
  refresh();
}

$('query').addEventListener('input', ({ target }) => {
  clearTimeout(debounceTimer);
  // One or two Latin letters are too short to search as you type. Enter still submits them.
  if (!/^\s*[\p{Script=Latin}]{1,2}$/u.test(target.value)) debounceTimer = setTimeout(submitQuery, DEBOUNCE_MS);
});
$('search').addEventListener('submit', event => { event.preventDefault(); submitQuery(); });
$('filters').addEventListener('change', submitFilters);
$('more').addEventListener('click', showMore);
addEventListener('popstate', load);
bindAddForm();
bindPreview();
followChanges();
$('cluster').href = buildUrl('./');
$('deleted').href = buildUrl('memories', { deleted: 'yes' });
$('patterns').href = buildUrl('patterns');
$('all').href = buildUrl('memories');
load();
