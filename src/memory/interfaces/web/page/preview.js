// The list of projects, and what an assistant gets in one of them.

let latestPreview = 0; // Responses to earlier requests are discarded.

async function showPreview() {
  if (!$('preview').open) return;
  const request = ++latestPreview;
  const [project, prompt] = [$('project').value, $('prompt').value.trim()];
  const { text } = await fetchJson(buildUrl('preview.json', { project, prompt }))
    .catch(error => ({ text: `Not available: ${errorMessage(error)}` }));
  if (request !== latestPreview) return;
  $('preview-title').textContent = prompt ? 'This prompt gets' : 'A session starts with';
  $('context').textContent = text || 'Nothing';
}

async function loadProjects() {
  const response = await fetchJson(buildUrl('projects.json')).catch(() => null);
  if (!response) return;
  const list = $('projects').querySelector('ul');
  list.replaceChildren();
  $('projects').hidden = !response.projects.shown.length || ['about', 'deleted'].some(name => urlParams().has(name));
  for (const name of response.projects.shown) {
    addButton(add(list, 'li'), name, () => {
      $('project').value = name;
      $('preview').open = true;
      return showPreview();
    });
  }
}

function bindPreview() {
  let timer;
  $('preview').addEventListener('toggle', showPreview);
  $('preview').addEventListener('input', () => {
    clearTimeout(timer);
    timer = setTimeout(showPreview, DEBOUNCE_MS);
  });
}
