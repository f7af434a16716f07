// Formatting, requests and DOM helpers. The server joins all scripts of the page into one.

const TIMEOUT_MS = 10000;
const EXPIRED = 'this link no longer works. Run “consilience open”, and use the link that it prints';

const $ = id => document.getElementById(id);
const number = new Intl.NumberFormat('en').format;
const count = (n, one, many = `${one}s`) => `${number(n)} ${n === 1 ? one : many}`;
const day = seconds => new Date(seconds * 1000).toLocaleDateString('en-GB', { dateStyle: 'medium' });
const time = seconds => new Date(seconds * 1000).toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'short' });
const percent = fraction => `${Math.round(fraction * 100)}%`;
// Assistants always write a confidence of 1, so that value is not shown.
const formatConfidence = confidence => confidence === null || confidence === 1 ? '' : `${percent(confidence)} confidence`;
// Formats a source such as claude@laptop as "Claude on laptop".
const formatSource = source => source.replace(/^(.)(.*?)@/u, (_, first, rest) => `${first.toUpperCase()}${rest} on `);
// Formats a session such as claude@laptop-1a2b in the same way. An import has a longer suffix.
const formatSession = session => formatSource(session.replace(/-([0-9a-f]{4}|[0-9a-f]{16})$/, ''));
const urlParams = () => new URLSearchParams(location.search);
const foldText = text => text.normalize('NFD').replace(/\p{M}/gu, '').toLowerCase();

// Builds a URL on this server, including the access token if the page has one.
function buildUrl(path, values = {}) {
  const token = urlParams().get('token');
  const params = new URLSearchParams(token ? { ...values, token } : values);
  return `${path}?${params}`.replace(/\?$/, '');
}

async function fetchJson(path, options = {}) {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options });
  if (response.status === 401) throw Object.assign(new Error(EXPIRED), { name: 'Expired' });
  if (!response.ok) throw new Error((await response.text()).trim());
  return response.json();
}

const isConnectionError = error => error.name === 'TimeoutError' || error instanceof TypeError;
const errorMessage = error => isConnectionError(error) ? 'this node is not responding' : error.message;

// Content comes from assistants and peers, so it is always inserted as text, never as markup. Callers
// isolate it (with <bdi> or dir="auto"), because it can change the direction of the following text.
function add(parent, tag, text = '', properties = {}) {
  const element = parent.appendChild(document.createElement(tag));
  element.textContent = text;
  return Object.assign(element, properties);
}

function join(parent, texts, separator = ' · ') {
  texts.filter(text => text).forEach((text, index) => {
    if (index) parent.append(separator);
    add(parent, 'bdi', text);
  });
}

// Replaces the options of a <select>, and selects `value`.
function setOptions(select, values, value, format = text => text) {
  select.replaceChildren(...values.map(option => new Option(format(option), option)));
  select.value = value;
}
