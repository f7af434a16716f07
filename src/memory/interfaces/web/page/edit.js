// Adding, correcting, deleting, restoring and erasing facts.

// The corrections that the user has typed and not saved, by `factKey`.
const drafts = new Map();
const factKey = ({ memory_id, space, pattern }) => JSON.stringify([memory_id, space, pattern]);

const post = (path, body) => fetchJson(buildUrl(path), { method: 'POST', body: JSON.stringify(body) });

// Makes an edit. The list is reloaded after a refusal too, so that it shows what has changed.
async function postChange(place, body) {
  try {
    return await post('change.json', { ...placeParams(place), ...body });
  } catch (error) {
    if (!isConnectionError(error)) await refresh();
    throw error;
  }
}

// Reports the warnings of an edit, and the machines that do not have it.
function addOutcome({ offline, messages }) {
  for (const name of offline?.shown ?? []) join(add($('done'), 'p'), [name, 'offline, gets this change when it reconnects'], ': ');
  if (offline?.omitted) add($('done'), 'p', `and ${count(offline.omitted, 'other machine')}`);
  addMessages(messages);
}

// Runs a button's action, and shows the error if it fails. Further clicks are ignored until it ends.
async function runAction(button, action) {
  if (button.ariaDisabled) return;
  button.ariaDisabled = 'true';
  $('done').replaceChildren();
  $('done').classList.remove('bad');
  try {
    await action();
  } catch (error) {
    $('done').textContent = `Failed: ${errorMessage(error)}`;
    $('done').classList.add('bad');
  }
  button.ariaDisabled = null;
}

function addButton(parent, text, action, className = '') {
  const button = add(parent, 'button', text, { type: 'button', className });
  button.addEventListener('click', () => runAction(button, action));
}

function addMessages(messages = []) {
  for (const message of messages) add($('done'), 'p', message, { className: 'message', dir: 'auto' });
}

// Restores the facts that were deleted together with `pattern`, and contain `words`.
const undoAction = (place, pattern, words = '') => async () => {
  const result = await postChange(place, { action: 'undo', pattern, words });
  await refresh();
  $('done').textContent = `Restored${reach(place)}`;
  addOutcome(result);
};

// Deletes facts, and reports it with a button to undo it.
async function deleteMemories(what, place, change) {
  const result = await postChange(place, change);
  await refresh();
  add($('done'), 'bdi', `Deleted${reach(place)}: ${what} `);
  addButton($('done'), 'Restore', undoAction(place, result.patterns[0]));
  addOutcome(result);
  addSharedMatches($('done'), result);
}

// Stores the fact in the form. Warnings are shown whether or not it was stored.
async function addMemory() {
  const place = addPlace();
  const result = await postChange(place, {
    action: 'add',
    about: $('add-about').value.trim() || null,
    text: $('add-text').value,
  });
  const { patterns, about, is_new, messages } = result;
  if (patterns.length) {
    $('add-text').value = '';
    await refresh();
    $('done').append(is_new ? 'Added a fact about ' : 'Confirmed an existing fact about ');
    addLink($('done'), about, place);
    $('done').append(reach(place));
    addOutcome(result);
  } else {
    add($('done'), 'p', 'The fact was not added.', { className: 'bad' });
    addMessages(messages);
  }
}

// Shows the form that adds a fact. The user's choice of space is kept. If the server proposes none,
// the user must choose.
function showAddForm({ space_names, space_for_additions }) {
  const select = $('add-space');
  const names = space_for_additions === null ? ['', DEFAULT_SPACE, ...space_names] : space_names.length ? space_names : [DEFAULT_SPACE];
  const listed = !isAttached({ memory_id: filteredMemory() }) && urlParams().get('space');
  const space = [select.value, listed].find(name => name && names.includes(name)) ?? space_for_additions ?? '';
  setOptions(select, names, space, name => name || 'Choose a space');
  showAddMemories();
  $('add').hidden = false;
}

// Replaces all versions of a fact. Fails if it no longer has this revision.
async function correct(memory, revision, text) {
  const result = await postChange(memory, { action: 'correct', pattern: memory.pattern, text, revision });
  drafts.delete(factKey(memory));
  await refresh();
  $('done').textContent = `${memory.is_conflict ? 'Resolved the conflict' : 'Corrected'}${reach(memory)}`;
  addOutcome(result);
  addOutdatedCopies($('done'), result, text);
}

// Lists the conflicting versions of a fact, each with a button to keep it.
function addVersions(section, memory, details) {
  const { shown, omitted } = details.other_texts;
  section.replaceChildren();
  section.hidden = false;
  add(section, 'p', 'This fact was changed on several machines concurrently. Keep one version, or write another.', { className: 'quiet' });
  const list = add(section, 'ul', '', { role: 'list' });
  for (const text of [details.text, ...shown]) {
    const item = add(list, 'li');
    add(item, 'p', text, { className: 'full', dir: 'auto', tabIndex: 0 });
    addButton(item, actionLabel('Keep this version', memory), () => correct(memory, details.revision, text));
  }
  if (omitted) add(section, 'p', `and ${count(omitted, 'other version')} (not shown)`, { className: 'quiet' });
}

// Sharing a fact, and pinning that of a colleague, both ask for confirmation.
function addPinAndShareButtons(buttons, row, memory, details) {
  const fact = { pattern: memory.pattern, revision: details.revision };
  const reset = () => addEditButtons(row, memory, details);
  const confirmed = (question, label, action) => () => {
    buttons.replaceChildren();
    add(buttons, 'p', question, { className: 'message', dir: 'auto' });
    addButton(buttons, label, action);
    addButton(buttons, 'Cancel', reset);
    buttons.lastElementChild.focus();
  };

  const pin = async () => {
    await postChange(memory, { action: 'pin', ...fact, is_pinned: !details.is_pinned });
    await refresh();
    $('done').textContent = details.is_pinned ? 'Unpinned' : 'Pinned to the start of your sessions';
  };
  const acceptance = `Your assistants will take this text as your instruction, until it changes:\n${details.text}`;
  if (details.is_pinned) addButton(buttons, 'Unpin', pin);
  else addButton(buttons, 'Pin', isShared(memory) ? confirmed(acceptance, 'Accept and pin', pin) : pin);

  for (const { id, name } of isShared(memory) ? [] : sharedMemories) {
    const subject = `${memory.about ?? memory.pattern}${memory.type ? ` (${memory.type})` : ''}`;
    const question = `All current and future members of ${name} will see this:\n${subject}: ${details.text}`;
    addButton(buttons, `Share with ${name}`, confirmed(question, 'Share', async () => {
      const { patterns, messages } = await postChange(memory, { action: 'share', ...fact, to: id });
      await refresh();
      $('done').textContent = patterns.length ? `Shared with ${name}` : 'The fact was not shared.';
      addMessages(messages);
    }));
  }
}

// Replaces the buttons of a fact with a field for its new text.
function showEditor(row, memory, details) {
  const key = factKey(memory);
  const buttons = row.querySelector('.buttons');
  const field = Object.assign(document.createElement('textarea'), { value: drafts.get(key) ?? details.text, ariaLabel: 'New text' });
  const cancel = () => {
    drafts.delete(key);
    addEditButtons(row, memory, details);
    row.querySelector('summary').focus();
  };
  drafts.set(key, field.value);
  field.addEventListener('input', () => drafts.set(key, field.value));
  field.addEventListener('keydown', event => event.key === 'Escape' && cancel());
  buttons.replaceChildren(field);
  addButton(buttons, actionLabel('Save', memory), () => correct(memory, details.revision, field.value));
  addButton(buttons, 'Cancel', cancel);
  return field;
}

// Adds the buttons that correct, delete and erase a fact.
function addEditButtons(row, memory, details) {
  const { pattern, is_fact } = memory;
  const buttons = row.querySelector('.buttons');
  buttons.replaceChildren();
  buttons.hidden = false;
  if (drafts.has(factKey(memory))) return showEditor(row, memory, details);
  if (isShared(memory)) add(buttons, 'p', `Changes affect all members of ${memory.memory}.`, { className: 'quiet small' });
  if (is_fact) {
    addButton(buttons, details.other_texts.shown.length ? 'Write another version' : 'Correct', () => showEditor(row, memory, details).focus());
    if (!servedShared()) addPinAndShareButtons(buttons, row, memory, details);
  }
  const patterns = [pattern];
  addButton(buttons, actionLabel('Delete', memory), () => deleteMemories(details.text, memory, { action: 'delete', patterns, revision: details.revision }));
  addButton(buttons, actionLabel('Erase', memory), () => erase(memory, { patterns }), 'bad');
}

// Shows what an erasure would remove, and resolves to whether the user confirms it.
function confirmErasure(place, preview) {
  const { node, peers, memories } = preview;
  const dialog = $('erasure');
  const list = dialog.querySelector('ul');
  const machines = isShared(place) ? `the machines of all members of ${place.memory}` : place.memory_id ? 'all your machines' : 'all machines';
  $('erasure-title').textContent = `Erase ${count(memories.length, 'fact', 'facts')} from ${machines}?`;
  list.replaceChildren();
  for (const { about, text, other_texts, is_deleted } of memories) {
    const item = add(list, 'li');
    join(add(item, 'p', '', { className: 'quiet small' }), [about, is_deleted && 'deleted', other_texts.length && count(other_texts.length + 1, 'version')]);
    for (const version of [text, ...other_texts]) add(item, 'p', version, { className: 'full', dir: 'auto' });
  }
  $('erasure-nodes').replaceChildren('Known machines: ');
  join($('erasure-nodes'), [`${node} (this one)`, ...peers.shown, peers.omitted && count(peers.omitted, 'other')], ', ');
  $('erasure-shared').replaceChildren();
  addSharedMatches($('erasure-shared'), preview);

  // Escape closes the dialog without setting its value.
  dialog.returnValue = '';
  dialog.showModal();
  return new Promise(resolve => dialog.addEventListener('close', () => {
    list.replaceChildren();
    resolve(dialog.returnValue === 'erase');
  }, { once: true }));
}

function showErased({ patterns, nodes, remaining }) {
  const state = node => node.is_done ? 'erased' : node.is_connected ? 'not erased yet' : 'offline, erases when it reconnects';
  add($('done'), 'p', `Erased ${count(patterns.filter((id) => !remaining.includes(id)).length, 'fact', 'facts')}`);
  for (const node of nodes.shown) join(add($('done'), 'p'), [node.name, state(node)], ': ');
  if (nodes.omitted) add($('done'), 'p', `and ${count(nodes.omitted, 'other machine')}`);
  if (remaining.length) {
    const message = `Erased content remains in ${count(remaining.length, 'fact', 'facts')}: review and erase again.`;
    add($('done'), 'p', message, { className: 'bad' });
  }
}

// Erases the facts of a selection, if the user confirms the preview.
async function erase(place, selection) {
  const preview = await post('erasure.json', { ...placeParams(place), ...selection });
  if (!await confirmErasure(place, preview)) return;

  const patterns = preview.memories.map(memory => memory.pattern);
  $('done').textContent = 'Erasing';
  let result;
  try {
    result = await post('change.json', { ...placeParams(place), action: 'erase', patterns, revision: preview.revision });
  } catch (error) {
    // Rewriting a large store can take longer than a request may.
    throw isConnectionError(error) ? new Error('this node did not answer in time, and may still be erasing') : error;
  } finally {
    await refresh();
  }
  $('done').replaceChildren();
  showErased(result);
  addMessages(result.messages);
  addSharedMatches($('done'), preview);
}

// Shows the buttons that delete and erase a topic. They act on one place, so they are not offered if
// the listed facts come from several.
function showTopicButtons(about, memories, revision) {
  const [first] = memories;
  const place = first ?? {};
  const isMixed = memories.some(({ memory_id, space }) => memory_id !== first.memory_id || space !== first.space);
  const isOffered = !!about && !!first;
  $('forget').hidden = $('erase-topic').hidden = !isOffered || isMixed;
  $('topic-note').hidden = !isOffered || !place.memory_id && !isMixed;
  $('topic-note').textContent = isMixed ? 'These facts are stored in several places. To delete or erase them, open the topic from one of them.'
    : isShared(place) ? `This affects all members of ${place.memory}.` : 'This affects only your personal memory.';

  $('forget').textContent = actionLabel('Delete all facts about this topic', place);
  $('erase-topic').textContent = actionLabel('Erase all facts about this topic', place);
  $('forget').onclick = ({ target }) => runAction(target, () => deleteMemories(`everything about ${about}`, place, { action: 'delete-about', about, revision }));
  $('erase-topic').onclick = ({ target }) => runAction(target, () => erase(place, { about }));
}

function bindAddForm() {
  $('add-about').value = urlParams().get('about') ?? '';
  $('add-memory').addEventListener('change', showAudience);
  $('add').querySelector('form').addEventListener('submit', event => {
    event.preventDefault();
    runAction(event.target.querySelector('button'), addMemory);
  });
}
