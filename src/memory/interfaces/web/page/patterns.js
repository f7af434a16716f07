// The patterns page: a list of spaces, or the beliefs of one. Lists load in pages when they are opened.

const DEBOUNCE_MS = 250;
const SPACES_PER_PAGE = 50;

const fixed = value => value.toFixed(2);
const pagesOf = (path, space, pattern) => offset => fetchJson(buildUrl(path, { space, pattern, offset }));

// Adds a list with its first page and a button for the next. Returns the number of all items, or
// nothing after a failure.
function addPagedList(parent, className, fetchPage, addItem) {
  const list = add(parent, 'ul', '', { className, role: 'list' });
  const problem = add(parent, 'p', '', { className: 'bad small', role: 'status' });
  const more = add(parent, 'button', 'Loading', { className: 'more small' });
  async function load() {
    if (more.ariaDisabled) return;
    more.ariaDisabled = true;
    try {
      const { shown, omitted, loss } = await fetchPage(list.children.length);
      for (const item of shown) addItem(add(list, 'li'), item);
      problem.textContent = loss ? `Incomplete: ${loss}` : '';
      more.textContent = `Show more (${number(omitted)} left)`;
      more.hidden = !omitted;
      return list.children.length + omitted;
    } catch (error) {
      problem.textContent = `Not available: ${errorMessage(error)}`;
      more.textContent = 'Try again';
    } finally {
      more.ariaDisabled = null;
    }
  }
  more.addEventListener('click', load);
  return load();
}

// Adds a list that loads when its heading is clicked, and returns the heading.
function addFoldedList(parent, title, ...list) {
  const details = add(parent, 'details');
  details.addEventListener('toggle', () => addPagedList(details, ...list), { once: true });
  return add(details, 'summary', title);
}

function addNames(parent, { shown, omitted }) {
  join(parent, shown, ', ');
  if (omitted) parent.append(` and ${count(omitted, 'other')}`);
}

// Draws the confidences of `nodes` and their mean on one scale, followed by `value`.
function addGauge(parent, nodes, mean, value) {
  const gauge = add(parent, 'span', '', { className: 'gauge' });
  const title = [...nodes.map(({ node, value }) => `${node} ${fixed(value)}`), `mean ${fixed(mean)}`].join(', ');
  const scale = add(gauge, 'span', '', { className: 'scale', role: 'img', ariaLabel: title, title });
  const mark = (className, at) => { add(scale, 'span', '', { className }).style.left = `${100 * at}%`; };
  for (const node of nodes) mark('dot', node.value);
  mark('mean', mean);
  add(gauge, 'span', fixed(value));
}

function addConfidences(parent, { mean, nodes }) {
  const grid = add(parent, 'div', '', { className: 'nodes' });
  for (const node of nodes.shown.toSorted((a, b) => b.value - a.value)) {
    add(grid, 'bdi', node.node);
    addGauge(grid, [node], mean, node.value);
  }
  add(grid, 'span', nodes.omitted ? `mean, with ${count(nodes.omitted, 'other node')}` : 'weighted mean', { className: 'quiet' });
  addGauge(grid, [], mean, mean);
}

function addEmbedding(parent, numbers) {
  const details = add(parent, 'details', '', { className: 'embedding' });
  add(details, 'summary', count(JSON.parse(numbers).length, 'dimension'));
  add(details, 'p', numbers, { className: 'full id' });
}

function addChange(row, change) {
  join(add(row, 'p', '', { className: 'quiet small' }), [change.node, change.time !== null && time(change.time), change.is_partial && 'partial']);
  const line = add(row, 'p', '', { className: 'full' });
  const part = text => { line.append(line.firstChild ? '; ' : '', text); return line; };
  if (change.is_removal) part('removes the pattern');
  else if (change.retracted.shown.length) addNames(part('retracts '), change.retracted);
  if (change.cited.shown.length) addNames(part('cites '), change.cited);
  const { confidence, strength, label, text, metadata, embedding } = change.values;
  if (confidence) part(`confidence ${fixed(Number(confidence))}`);
  if (strength) part(`strength ${fixed(Number(strength))}`);
  if (label) add(part('label '), 'q', label, { dir: 'auto' });
  if (text) add(part('text '), 'q', text, { dir: 'auto' });
  if (metadata) add(part('metadata '), 'bdi', metadata, { className: 'id' });
  if (change.has_embedding) part('embedding');
  if (embedding) addEmbedding(row, embedding);
  if (!line.firstChild) part(change.is_partial ? 'no details remain' : 'replaces older changes');
}

function addPattern(item, pattern, space) {
  const { id, labels, texts, metadata_objects, embeddings, strength, strengths, observed, episodes, confidence } = pattern;
  add(add(item, 'h2', '', { className: 'id', dir: 'auto' }), 'a', id, { href: buildUrl('patterns', { space, pattern: id }) });
  const list = add(item, 'dl');
  const row = name => { add(list, 'dt', name); return add(list, 'dd'); };
  // Adds a row for each value of a field, with the nodes that wrote it.
  function addVersions(name, { shown, omitted }, addValue) {
    const other = `Other ${name.toLowerCase()}`;
    shown.forEach(({ text, nodes }, index) => {
      const cell = row(index ? other : name);
      addValue(cell, text);
      addNames(add(cell, 'p', 'by ', { className: 'quiet small' }), nodes);
    });
    if (omitted) row(other).append(`${number(omitted)} not shown`);
  }
  const addText = (cell, text) => add(cell, 'p', text, { className: 'full', dir: 'auto' });

  if (labels.shown.some(({ text }) => text !== id)) addVersions('Label', labels, addText);
  addVersions('Text', texts, addText);
  if (confidence) addConfidences(row('Confidence'), confidence);
  addVersions('Strength', strengths, (cell, text) => addText(cell, fixed(Number(text))));
  if (strengths.shown.some(({ text }) => Number(text) !== strength)) row('Mean strength').append(fixed(strength));
  addVersions('Embedding', embeddings, addEmbedding);
  addVersions('Metadata', metadata_objects, (cell, text) => add(cell, 'p', text, { className: 'full id' }));
  if (observed !== null) row('Observed').append(time(observed));

  if (episodes) addFoldedList(item, count(episodes, 'episode'), 'episodes', pagesOf('episodes.json', space, id), (row, episode) => add(row, 'bdi', episode));
  addFoldedList(item, 'History', 'history', pagesOf('history.json', space, id), addChange);
}

function addBelief(item, { id, label, text, patterns, episodes, is_conflict, confidence }, space) {
  const summary = addFoldedList(item, '', 'members', pagesOf('patterns.json', space, id), (row, pattern) => addPattern(row, pattern, space));
  const name = add(summary, 'span', '', { className: 'name' });
  const title = (label !== id && label) || text;
  add(name, 'span', title || id, { dir: 'auto' });
  join(add(name, 'span', '', { className: 'quiet small' }), [
    title && id, count(episodes, 'episode'), patterns > 1 && count(patterns, 'pattern'), is_conflict && 'conflict',
  ]);
  if (!confidence) return;
  addGauge(summary, confidence.nodes.shown, confidence.mean, confidence.mean);
  if (patterns > 1) {
    const combined = add(summary.parentElement, 'div', '', { className: 'belief' });
    add(combined, 'p', 'A belief counts only the newest confidence of each node, so its mean can differ from those of its patterns.', { className: 'quiet small' });
    addConfidences(combined, confidence);
  }
}

async function showBeliefs(parent, space) {
  const total = await addPagedList(parent, 'beliefs', pagesOf('beliefs.json', space, $('query').value), (item, belief) => addBelief(item, belief, space));
  return total === undefined ? '' : `${count(total, 'belief')}. A dot is the confidence of one node, and the line is the mean.`;
}

// Shows the patterns of the belief that has the pattern `id`.
async function showBelief(parent, space, id) {
  const total = await addPagedList(parent, 'members', pagesOf('patterns.json', space, id), (row, pattern) => addPattern(row, pattern, space));
  return total === undefined ? '' : `The belief with this pattern has ${count(total, 'pattern')}.`;
}

async function showSpaces(parent, spaces) {
  const found = spaces.filter(({ name }) => foldText(name).includes(foldText($('query').value.trim())));
  const page = offset => ({ shown: found.slice(offset, offset + SPACES_PER_PAGE), omitted: found.slice(offset + SPACES_PER_PAGE).length });
  await addPagedList(parent, 'spaces', page, (item, { name, patterns }) => {
    add(item, 'a', name, { href: buildUrl('patterns', { space: name }), dir: 'auto' });
    add(item, 'span', count(patterns, 'pattern'), { className: 'quiet' });
  });
  return count(found.length, 'space');
}

async function start() {
  $('cluster').href = buildUrl('./');
  $('facts').href = buildUrl('memories', { facts: 'yes' });
  $('all').href = buildUrl('patterns', { space: '' });
  const { node, spaces, preferred } = await fetchJson(buildUrl('spaces.json'));
  const space = urlParams().get('space') ?? preferred ?? (spaces.length === 1 ? spaces[0].name : '');
  $('node').textContent = node ? ` – ${node}` : '';
  $('title').textContent = space ? `Patterns in ${space}` : 'Spaces';
  document.title = `${space || 'Spaces'} – ${node || 'consilience'}`;
  $('all').hidden = !space || spaces.length === 1;
  if (!space) $('query').labels[0].textContent = 'Filter by name';

  $('query').value = urlParams().get('query') ?? '';
  $('space').href = buildUrl('patterns', { space });

  async function show() {
    const pattern = urlParams().get('pattern');
    $('space').hidden = !pattern;
    // A late response goes to a list that has been replaced.
    const content = document.createElement('div');
    $('content').replaceChildren(content);
    const summary = await (!space ? showSpaces(content, spaces) : pattern ? showBelief(content, space, pattern) : showBeliefs(content, space));
    if (content.isConnected) $('summary').textContent = summary;
  }
  function submit() {
    const query = $('query').value;
    history.replaceState(null, '', buildUrl('patterns', { space, ...query && { query } }));
    show();
  }
  let timer;
  $('query').addEventListener('input', () => { clearTimeout(timer); timer = setTimeout(submit, DEBOUNCE_MS); });
  $('search').addEventListener('submit', event => { event.preventDefault(); submit(); });
  await show();
}

start().catch(error => Object.assign($('summary'), { textContent: `Cannot load the spaces: ${errorMessage(error)}`, className: 'bad' }));
