import { address, changed, engineView, hostOf, place, rankOf, toneOf } from './draw.js';
import { enterEngineView, showEngine, showEngineFacts, trustOf } from './engine.js';
import { showOverview } from './overview.js';
import { ago, bar, count, find, make, MEDIA, plain, some, Table } from './table.js';
import { knowsRequests, showTrouble, showVerdict } from './trouble.js';

// The overview of a large fleet costs the server more, so it is refreshed half as often.
const REFRESH_MS = 1_000;
const LARGE_FLEET = 200;
const TIMEOUT_MS = 10_000;

// Requests to the process that served the page.

let entered;

function login(said) {
  const [dialog, token] = [find('#login'), find('#login input')];
  entered ??= new Promise((resolve) => {
    find('#login .warning').textContent = said;
    dialog.addEventListener('close', () => {
      // Kept until the tab is closed.
      sessionStorage.setItem('token', token.value);
      [token.value, entered] = ['', undefined];
      resolve();
    }, { once: true });
    dialog.showModal();
  });
  return entered;
}
find('#login').addEventListener('cancel', (event) => event.preventDefault());

async function send(path, body) {
  const token = sessionStorage.getItem('token');
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  // A score may wait for a tokenizer, up to the scorer's own deadline.
  const options = body ? { method: 'POST', body } : { signal: AbortSignal.timeout(TIMEOUT_MS) };
  const answer = await fetch(path, { ...options, headers });
  if (answer.status !== 401) return answer;
  // Another request may have prompted for a token in the meantime.
  if (token === sessionStorage.getItem('token')) await login(token ? 'This token is not known.' : '');
  return send(path, body);
}

// Null for a route that has nothing: a picker without scorers has no index, a scorer without pickers no pool.
async function get(path) {
  const answer = await send(path).catch(() => Promise.reject(new Error(`${location.host} does not answer`)));
  if (answer.status === 404) return null;
  if (answer.status === 400 && /[?&]engine=/.test(path)) throw new Error('the scorers’ release has no figures for a single engine, so upgrade them');
  if (!answer.ok) throw new Error(`${path.split('?')[0]} answers ${answer.status}`);
  return answer.json();
}

// Endpoints: what the index knows of them, and what pickers send them.

const nameOf = (row) => `${row.cluster && row.cluster !== 'default' ? `${row.cluster}/` : ''}${row.address}${row.rank ? `#${row.rank}` : ''}`;
const addressOf = (row) => row.pooled?.address ?? row.address;
const stateOf = (row) => row.pooled?.state ?? states.get(row.address);
const modelOf = (row) => row.model || row.pooled?.models[0];
const secondsSince = (row) => (row.last_event_us ? Date.now() / 1e3 - row.last_event_us / 1e6 : undefined);
const blocksOf = (row) => row.blocks && MEDIA.reduce((sum, medium) => sum + row.blocks[medium], 0);
const learningOf = (row) => row.progress ?? row.learning?.phase;
const load = (name, field, hint) => ({ name, hint, of: (row) => row.pooled?.load?.[field] });

let endpoints = [];
let hasSeveralPools = false;
let largest = 1;
let rates = new Map();
let states = new Map();
const onlyHere = new Map();

const fleet = new Table(find('#endpoints .rows'), [
  { name: 'engine', of: nameOf, link: (row) => engineView(addressOf(row)) },
  { name: 'state', of: (row) => stateOf(row) && `${rankOf(stateOf(row))} ${row.pooled?.name ?? ''} ${nameOf(row)}`, text: (row) => stateOf(row) ?? '', look: 'state', paint: (cell, row) => (cell.className = `state ${toneOf(stateOf(row))}`) },
  { name: 'name', of: (row) => (row.pooled?.name === row.pooled?.address ? undefined : row.pooled.name) },
  { name: 'blocks', of: blocksOf, look: 'bar', paint: (cell, row) => bar(cell, row.blocks, largest) },
  { name: 'trust', of: trustOf, paint: (cell, row) => (cell.className = row.trust ?? ''), look: 'trust', hint: 'exact; partial: it may hold more; suspect: it may reuse less; estimated: known from requests only' },
  { name: 'learning', of: learningOf, look: 'long', hint: 'KVAtlas has missed KV events. checking: listed blocks may be gone; linking: blocks may be missing; done: the index has recovered' },
  { name: 'last event', of: secondsSince, text: (row) => (row.last_event_us ? ago(secondsSince(row)) : '') },
  { name: 'only here', of: (row) => onlyHere.get(nameOf(row)), hint: 'blocks that no other engine of the same store holds' },
  { name: 'requests/s', of: (row) => rates.get(row.address), hint: 'from all pickers, over the last 10 s' },
  { name: 'in flight', of: (row) => row.pooled?.requests, hint: 'requests that pickers have sent and that are not finished' },
  load('waiting', 'waiting', 'requests, as the engine says'),
  load('running', 'running', 'requests, as the engine says'),
  { name: 'KV cache usage', of: (row) => row.pooled?.load?.kv_usage, text: (row) => (row.pooled?.load ? `${Math.round(100 * row.pooled.load.kv_usage)} %` : '') },
  { name: 'model', of: modelOf },
  { name: 'pool', of: (row) => (hasSeveralPools ? row.pooled?.pool : undefined) },
  { name: 'pickers disagree', of: (row) => row.pooled?.disagreement, look: 'long' },
  { name: 'kind', of: (row) => (row.pooled?.peer ? `peer ${row.pooled.peer.region ?? ''}` : row.pooled && `${row.pooled.kind} ${row.pooled.version ?? ''} ${row.pooled.role ?? ''}`) },
], 1, true);

async function listed() {
  const all = [];
  for (let token = ''; ; ) {
    const page = await get(`v1/endpoints?page_token=${encodeURIComponent(token)}`);
    all.push(...(page?.endpoints ?? []));
    token = page?.next_page_token;
    if (!token) return all;
  }
}

// Engines often name themselves without a port.
function byAddress(entries) {
  return new Map(entries.flatMap(([address, value]) => [[hostOf(address), value], [address, value]]));
}

async function showEndpoints(overview) {
  const { index, has_pool: hasPool, engines, learning } = await overview;
  const [known, pool, traffic] = await Promise.all([index ? listed() : [], hasPool ? get('v1/pools') : null, index && get('v1/decisions?limit=0')]);
  rates = byAddress(Object.entries(traffic?.requests_per_second ?? {}));
  states = new Map(engines.map((engine) => [engine.address, engine.state]));
  const entries = pool?.endpoints ?? [];
  hasSeveralPools = entries.some((entry) => entry.pool !== entries[0].pool);
  // Pickers name their cluster only where addresses overlap.
  const pooled = byAddress(entries.map((entry) => [`${entry.cluster ?? ''}/${entry.address}`, entry]));
  endpoints = known.map((endpoint) => ({ ...endpoint, pooled: pooled.get(`${endpoint.cluster}/${endpoint.address}`) ?? pooled.get(`/${endpoint.address}`) }));
  const progress = new Map(learning?.publishers.map((publisher) => [publisher.name, publisher.progress]));
  for (const row of endpoints) row.progress = progress.get(`${row.cluster}/${row.address}#${row.rank}`);
  const heard = new Set(endpoints.map((endpoint) => endpoint.pooled));
  const silent = entries.filter((entry) => !heard.has(entry));
  endpoints.push(...silent.map((entry) => ({ cluster: entry.cluster, address: entry.address, pooled: entry })));
  const shown = new Set(endpoints.map(addressOf));
  const unindexed = engines.filter((engine) => !shown.has(engine.address));
  endpoints.push(...unindexed.map(({ address, models }) => ({ address, model: models[0] })));
  largest = Math.max(1, ...endpoints.map((row) => blocksOf(row) ?? 0));
  filter();
}

async function followEngine(overview) {
  await showEndpoints(overview);
  showEngineFacts(endpoints.filter((row) => addressOf(row) === place().wanted.get('address')));
}

function filter() {
  const wanted = (place().wanted.get('q') ?? '').toLowerCase();
  const rows = endpoints.filter((row) => `${nameOf(row)} ${row.cluster ?? ''}/${row.pooled?.name ?? ''} ${hasSeveralPools ? row.pooled?.pool : ''} ${stateOf(row) ?? ''} ${modelOf(row) ?? ''} ${trustOf(row) ?? ''} ${row.progress ? `learning ${row.learning?.phase}` : ''}`.toLowerCase().includes(wanted));
  find('#endpoints .faint').textContent = `${count(rows.length)} of ${count(endpoints.length)}${endpoints.some((row) => row.rank) ? ' data-parallel ranks' : ''}`;
  fleet.show(rows);
}

const groups = new Table(find('#sharing .rows'), [
  { name: 'blocks', of: (row) => row.blocks },
  { name: 'engines', of: (row) => row.endpoints },
  { name: 'held by', of: (row) => row.named.join(), text: (row) => some([...row.named, ...Array(row.endpoints - row.named.length)]), look: 'long' },
], 0);

async function showSharing(overview) {
  const sharing = (await overview).index && await get('v1/sharing');
  onlyHere.clear();
  for (const endpoint of sharing?.endpoints ?? []) onlyHere.set(nameOf(endpoint), endpoint.only_here ?? undefined);
  groups.show(sharing?.groups ?? []);
  filter();
}

// Where requests went, and why.

const filterRequests = async () => (await import('./requests.js')).showRequests();

// The query whose answer the list shows. Another filter replaces even a paused list.
let listedQuery;

async function followRequests(overview) {
  const { decisionsQuery, explain, isAtWantedTime, learnNames, listed: listedRequest, showRequests, showRequestsOfEngine } = await import('./requests.js');
  learnNames(await overview);
  const { wanted } = place();
  const id = wanted.get('id');
  if (id !== null) {
    const known = listedRequest(id);
    const found = known?.result ? null : await get(`v1/decisions?request_id=${encodeURIComponent(id)}`);
    if (place().wanted.get('id') === id) explain(id, found?.decisions.find(isAtWantedTime) ?? known);
  }
  // If the list changed under the pointer or the focus, a click would open the wrong request.
  const isInList = matchMedia('(hover)').matches && find(`#${shown()} tbody`)?.matches(':hover') || find(`#${shown()} tbody`)?.matches(':has(:focus-visible)');
  find('#paused').hidden = !isInList;
  const query = decisionsQuery();
  const isPaused = isInList || (id !== null && find(`#${shown()} tbody tr`));
  if (isPaused && query === listedQuery) return;
  const latest = await get(`v1/decisions?${query}`);
  if (query !== decisionsQuery()) return;
  listedQuery = query;
  (shown() === 'engine' ? showRequestsOfEngine : showRequests)(latest?.decisions ?? []);
}

// The question box.

const wholeBlocks = (row) => (row.block_size ? Math.floor(row.prompt_tokens / row.block_size) : 0);

// A hybrid model's `matched_blocks` end at its hit, and its attention blocks may go on.
const heldBlocks = (row) => Math.max(row.matched_blocks, row.block_size ? Math.floor(row.matched_tokens / row.block_size) : 0);

// Where the match ends, and why.
function ending(row) {
  if (row.isPeer) return `estimated from a sample of its blocks${row.unheard_ms ? ', before it was lost' : ''}`;
  const notes = {
    partial: row.trust_reason === 'learned' ? '' : `. Its trust is ${trustOf(row)}: it may reuse more`,
    suspect: `. Its trust is ${trustOf(row)}: it may reuse less`,
    estimated: '. Known only from requests that were sent there',
  };
  const note = notes[row.trust] ?? '';
  if (!row.block_size) return `it has stored no block yet${note}`;
  const whole = wholeBlocks(row);
  if (whole === 0) return `the prompt is shorter than a block of ${row.block_size} tokens`;
  if (row.matched_blocks >= whole) return `it holds every whole block${note}`;
  if (heldBlocks(row) > row.matched_blocks) {
    return `it holds the attention blocks up to token ${count(row.matched_tokens)}, but no Mamba state or sliding window to continue from there${note}`;
  }
  const from = row.matched_blocks * row.block_size;
  const tokens = `tokens ${count(from + 1)} to ${count(from + row.block_size)}`;
  return `block ${count(row.matched_blocks + 1)} (${tokens}) is not there: never computed there, or dropped since${note}`;
}

const holders = new Table(find('#ask .rows'), [
  { name: 'engine', of: (row) => (row.isPeer ? `peer ${row.cluster}` : nameOf(row)) },
  { name: 'reusable tokens', of: (row) => row.reusable_tokens },
  {
    name: 'blocks', of: heldBlocks, text: (row) => `${count(heldBlocks(row))} of ${count(wholeBlocks(row))}`,
    look: 'bar', paint: (cell, row) => bar(cell, row.by_medium, wholeBlocks(row) * row.block_size),
  },
  { name: 'where it ends', of: ending, text: ending, look: 'long' },
], 1);

// Signs of Anthropic's form in a body without `system`.
const ANTHROPIC = /"input_schema"\s*:|"type"\s*:\s*"(tool_use|tool_result)"/;

// The field of the question, its JSON, and warnings. A body is passed on as it was pasted: parsing
// turns 1.0 into 1 and reorders keys, which changes the tokens of tools.
export function inputOf(text) {
  if (/^\s*\d+(\s*,\s*\d+)+\s*$/.test(text)) return ['tokens', `[${text}]`];
  const prompt = ['text', JSON.stringify(text)];
  let body;
  try {
    body = JSON.parse(text);
  } catch (error) {
    const isMeant = /^\s*(\{|\[\s*[{\d]|curl )/.test(text);
    return isMeant ? [...prompt, `Read as a plain prompt, because it is not JSON: ${error.message}`] : prompt;
  }
  if (body === null || typeof body !== 'object') return prompt;
  if (Array.isArray(body)) return body[0]?.role ? inputOf(`{"messages":${text}}`) : ['tokens', text];
  const kinds = { input: 'responses', prompt: 'completion', system: 'messages' };
  const field = Object.keys(kinds).find((name) => name in body);
  return [kinds[field] ?? (ANTHROPIC.test(text) ? 'messages' : 'chat'), text];
}

async function ask(event) {
  event.preventDefault();
  const { model, prompt } = event.target.elements;
  const said = find('#ask .said');
  said.textContent = 'looking up';
  const [field, input, ...warnings] = inputOf(prompt.value);
  let rows = [];
  try {
    const answer = await send('v1/score', `{"model":${JSON.stringify(model.value.trim())},"include_unmatched":true,"limit":1000,"${field}":${input}}`);
    const scores = await answer.json();
    if (!answer.ok) throw new Error(scores.error);
    warnings.push(...scores.warnings);
    const peers = (scores.peers ?? []).map((row) => ({ ...row, isPeer: true }));
    rows = [...scores.endpoints, ...peers].map((row) => ({ ...row, prompt_tokens: scores.prompt_tokens ?? 0 }));
    const holding = scores.endpoints.filter((row) => heldBlocks(row) > 0).length;
    const ofPeers = scores.peer_states ? ` and ${peers.length} of ${scores.peer_states.length} peer clusters` : '';
    said.textContent = `${count(holding)} of ${count(scores.endpoints.length)} engines of ${plain(scores.model)}${ofPeers} hold a part of these ${count(scores.prompt_tokens ?? 0)} tokens`;
  } catch (error) {
    said.textContent = plain(error.message, 500);
  }
  find('#ask ul').replaceChildren(...warnings.map((warning) => make('li', {}, plain(warning, 500))));
  find('#ask .rows').hidden = rows.length === 0;
  holders.show(rows);
}
find('#ask form').addEventListener('submit', ask);
find('#ask textarea').addEventListener('keydown', (event) => {
  if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) event.target.form.requestSubmit();
});

async function showModels() {
  const { models = [], peers = [] } = await get('v1/stats') ?? {};
  const names = [...new Set([...models.map((model) => model.name), ...peers.flatMap((peer) => peer.models)])];
  find('#models').replaceChildren(...names.map((name) => make('option', { value: name })));
  if (names.length === 1) find('#ask input').value ||= names[0];
}

// The page refreshes while it is visible.

async function followSavings(overview) {
  const { index, range } = await overview;
  if (!index) return;
  const [{ showSavings }, savings] = await Promise.all([import('./savings.js'), get(`v1/savings?minutes=${range === '1h' ? 60 : 10}`)]);
  showSavings(savings);
}

// What each view fetches beside the overview, and how many seconds that lasts.
const views = {
  overview: [[followSavings, 5]],
  endpoints: [[showEndpoints, 3], [showSharing, 30]],
  engine: [[followEngine, 3], [followRequests, 2]],
  requests: [[followRequests, 2]],
  sharing: [[showSharing, 30]],
  ask: [[showModels, 60]],
};
const shown = () => (Object.hasOwn(views, place().view) ? place().view : 'overview');
const fetchedAt = new Map();
let [isLarge, isFirst] = [false, true];

function afterFirstPaint() {
  console.info(`shown after ${Math.round(performance.now())} ms`);
  // While the process answers: a browser does not repeat an import that has failed.
  import('./requests.js');
}

async function followOverview() {
  const [hash, { wanted }] = [location.hash, place()];
  const query = new URLSearchParams([...wanted].filter(([name, value]) => (name === 'model' && shown() !== 'engine') || (name === 'range' && /^(10m|1h)$/.test(value))));
  if (shown() === 'engine') query.set('engine', wanted.get('address') ?? '');
  const overview = await get(`v1/overview?${query}`);
  if (!overview) throw new Error('v1/overview answers 404');
  isLarge = overview.engines.length > LARGE_FLEET;
  for (const link of document.querySelectorAll('nav a:nth-child(n+3)')) link.hidden = !overview.index;
  find('nav a[href="#requests"]').hidden ||= !knowsRequests(overview);
  // Only a scorer's own port takes prompts.
  find('nav a[href="#ask"]').hidden ||= overview.is_relayed;
  document.body.classList.remove('stale');
  find('#simulated').hidden = !overview.demo;
  showTrouble(overview);
  if (shown() === 'overview' && hash === location.hash) showOverview(overview);
  if (shown() === 'engine' && hash === location.hash) showEngine(overview);
  if (isFirst) requestAnimationFrame(() => setTimeout(afterFirstPaint));
  isFirst = false;
  return overview;
}

async function refresh() {
  if (document.hidden) return;
  const due = views[shown()].filter(([follow, seconds]) => !(performance.now() - fetchedAt.get(follow) < 1e3 * seconds));
  for (const [follow] of due) fetchedAt.set(follow, performance.now());
  try {
    const overview = followOverview();
    await Promise.all([overview, ...due.map(([follow]) => follow(overview))]);
  } catch (error) {
    fetchedAt.clear();
    document.body.classList.add('stale');
    showVerdict('bad', `Not up to date: ${plain(error.message, 300)}`, 'What is shown below is old.');
  }
}

function go() {
  // A released name of a view, and the titles of two tabs.
  const meant = new Map([['decisions', 'requests'], ['engines', 'endpoints'], ['lookup', 'ask']]).get(place().view);
  if (meant) return location.replace(address(meant));
  const view = shown();
  for (const section of document.querySelectorAll('main > section')) section.hidden = section.id !== view;
  for (const link of document.querySelectorAll('nav a')) link.ariaCurrent = link.hash === (view === 'engine' ? '#endpoints' : `#${view}`) ? 'page' : null;
  for (const field of document.querySelectorAll(`#${view} .tools [name]`)) field.value = place().wanted.get(field.name) ?? '';
  if (!place().wanted.has('id')) find('#why').close();
  if (view === 'engine') enterEngineView();
  if (view === 'requests') filterRequests();
  fetchedAt.clear();
  return refresh();
}

// Filters are kept in the address, so that a list can be passed on as a link.
for (const field of document.querySelectorAll('.tools [name]')) {
  field.addEventListener('input', () => {
    history.replaceState(null, '', changed({ [field.name]: field.value }));
    (shown() === 'requests' ? filterRequests : filter)();
    fetchedAt.delete(followRequests);
  });
}
addEventListener('hashchange', go);
addEventListener('visibilitychange', refresh);
addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.target.matches('input, textarea')) return;
  event.preventDefault();
  find('section:not([hidden]) :is(input, textarea, select)')?.focus();
});

async function follow() {
  await go();
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, isLarge ? 2 * REFRESH_MS : REFRESH_MS));
    await refresh();
  }
}
follow();
