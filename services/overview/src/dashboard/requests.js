// @ts-check
// Requests, one row each, and why one of them went where it went.

import { address, box, changed, clock, duration, engineView, joined, link, percent, place, redraw, showFacts, sized } from './draw.js';
import { count, find, plain, Table } from './table.js';

/**
 * An entry of `GET /v1/decisions`; `openapi.yaml` describes it.
 * @typedef {{address: string, cached_tokens: number, attention_only_tokens?: number, wait: number, compute: number, decode: number,
 *   displace: number, requests: number, waiting: number | null, running: number | null, peer?: {name: string}}} Candidate
 * @typedef {{served_by: string, status: number | null, complete: boolean, predicted_tokens: number | null, cached_tokens: number | null,
 *   prompt_tokens: number | null, duration_us: number | null, first_token_us: number | null, refusal: string | null}} Result
 * @typedef {{new: number, held_elsewhere: number, evicted: number, changed: number, rewritten?: number, not_cacheable?: number, not_indexed?: number,
 *   unexplained?: number, reasons?: string[], unused_ms: number | null, changed_at: string | null}} Causes
 * @typedef {{request_id: string, picker: string, decided_at_ms: number, model: string, mode: string, reason: string, fallback: string | null,
 *   prompt_tokens: number, decision_us: number, queue_us: number | null, eligible: number, prefill: string | null, source: string | null, fetched_tokens: number,
 *   endpoints: Candidate[], result: Result | null, causes: Causes | null, exact?: boolean, is_reported?: boolean,
 *   tokens: {prompt: number, cached: number | null, estimated?: boolean} | null,
 *   key: string | null, tenant: string | null, conversation: string | null}} Decision
 */

/**
 * @template Row
 * @typedef {{name: string, of: (row: Row) => unknown, hint?: string, look?: string, text?: (row: Row) => string,
 *   link?: (row: Row) => string, paint?: (cell: HTMLElement, row: Row) => unknown}} Column
 */

/** @type {Record<string, string>} */
const REASONS = {
  prefix: 'it has more of the prompt cached than another engine',
  load: 'it has the lowest cost, and no engine has more of the prompt cached',
  spill: 'another engine has more of the prompt cached, but a higher cost',
  only: 'there is no other candidate',
};

/** Another scheduler reports neither its costs nor the load. @type {Record<string, string>} */
const REPORTED_REASONS = {
  ...REASONS,
  load: 'no engine has more of the prompt cached',
  spill: 'another engine has more of the prompt cached',
};

const ATTENTION_ONLY = 'attention blocks without a state or window count as nearly cached: the engine computes them once more, and later prompts then hit';

/** The fields that say whose request it was. The server filters by them. */
const REQUESTER = /** @type {const} */ (['key', 'tenant', 'conversation']);

/** @type {Decision[]} */
let latest = [];
/** @type {Decision[]} */
let latestOfEngine = [];
let longest = 1;
/** The engines' names, by their addresses. @type {Map<string, string>} */
let names = new Map();

/** @param {import('./overview.js').Overview} overview */
export function learnNames({ engines, peers }) {
  names = new Map();
  // Engines of different clusters may share an address, which then names none of them.
  for (const member of [...engines, ...peers]) names.set(member.address, names.has(member.address) ? member.address : member.name);
}

/** @param {string} engine An address. */
const nameOf = (engine) => names.get(engine) ?? engine;

/** The kinds are those of the overview's counts. @param {Decision} row @returns {{kind: string, tone: string, text: string}} */
function statusOf({ result }) {
  if (!result) return { kind: 'open', tone: 'idle', text: 'open' };
  const { status, refusal, complete } = result;
  if (status === null) return { kind: 'cancelled', tone: 'idle', text: 'cancelled' };
  const text = `${status} ${plain(refusal, 40).replaceAll('_', ' ')}`.trim();
  if (status >= 400 && status < 500 && status !== 429) return { kind: 'invalid', tone: 'warn', text };
  if (status >= 400 || refusal) return { kind: 'failed', tone: 'bad', text };
  return complete ? { kind: 'served', tone: 'good', text } : { kind: 'cancelled', tone: 'idle', text: `${status} cancelled` };
}

/** @param {number | null | undefined} micros */
const time = (micros) => (typeof micros === 'number' ? duration(micros / 1e6) : '');
/** @param {Decision} row */
const engineOf = (row) => row.result?.served_by || row.endpoints[0]?.address;
/** @param {Decision} row */
const promptOf = (row) => row.tokens?.prompt ?? row.prompt_tokens;

/** As `Decision::tokens_held_by`: an estimate is scaled to the prompt's real length. @param {Decision} row @param {Candidate} candidate */
function heldBy(row, candidate) {
  if (row.mode === 'tracking' && !row.fallback) return Math.min(candidate.cached_tokens, promptOf(row));

  const estimated = Math.min(candidate.cached_tokens, row.prompt_tokens);
  return Math.floor((promptOf(row) * estimated) / Math.max(1, row.prompt_tokens));
}

/** The same prediction as `kvatlas why` prints. @param {Decision} row */
function predictedOf(row) {
  if (row.tokens?.estimated && row.tokens.cached !== null) return row.tokens.cached;

  const byIndex = row.result?.predicted_tokens ?? undefined;
  const serving = row.endpoints.find((candidate) => candidate.address === engineOf(row)) ?? row.endpoints[0];
  if (!serving) return byIndex;

  const held = heldBy(row, serving);
  if (byIndex === undefined) return held + row.fetched_tokens;

  // Without exact events, the index lacks what the picker remembers of the prompts that it has sent.
  return row.exact || row.prefill ? byIndex : Math.max(byIndex, held);
}

/** The server counts the tokens of an answered request. An open one has only its prediction. @param {Decision} row */
function shareOf(row) {
  const cached = row.result ? row.tokens?.cached : predictedOf(row);
  return promptOf(row) && typeof cached === 'number' ? Math.min(1, cached / promptOf(row)) : undefined;
}

/** @param {Candidate} row */
const costOf = (row) => row.wait + row.compute + row.decode + row.displace;

/** The list of requests with a further filter. @param {Record<string, string>} filter */
const filtered = (filter) => (place().view === 'requests' ? changed(filter) : address('requests', filter));

/** @param {typeof REQUESTER[number]} name @returns {Column<Decision>} */
const requesterColumn = (name) => ({ name, of: (row) => row[name], link: (row) => filtered({ [name]: row[name] ?? '' }) });

/** @type {Column<Decision>[]} */
const columns = [
  { name: 'request', of: (row) => row.request_id || '(no id)', look: 'id', link: (row) => changed({ id: row.request_id || String(row.decided_at_ms), at: String(row.decided_at_ms) }) },
  { name: 'status', of: (row) => statusOf(row).text, look: 'state', paint: (cell, row) => (cell.className = `state ${statusOf(row).tone}`) },
  {
    name: 'duration', of: (row) => row.result?.duration_us, text: (row) => time(row.result?.duration_us), look: 'span', hint: 'the darker part is the time to first token',
    paint: (cell, { result }) => sized(cell, { first: (result?.first_token_us ?? 0) / longest, whole: (result?.duration_us ?? 0) / longest }),
  },
  { name: 'TTFT', hint: 'time to first token', of: (row) => row.result?.first_token_us, text: (row) => time(row.result?.first_token_us), look: 'number' },
  { name: 'time', of: (row) => row.decided_at_ms, text: (row) => clock(row.decided_at_ms), look: 'number' },
  { name: 'prompt', of: (row) => promptOf(row) || undefined, hint: 'tokens', look: 'number' },
  {
    name: 'cache hit', of: shareOf, look: 'span saving', hint: 'as the engine reports it, or else as predicted; ~ marks an estimate',
    text: (row) => (shareOf(row) === undefined ? '' : `${(row.tokens?.estimated ?? !row.exact) ? '~' : ''}${percent(shareOf(row) ?? 0)}`),
    paint: (cell, row) => sized(cell, { first: 0, whole: shareOf(row) ?? 0 }),
  },
  { name: 'engine', of: (row) => nameOf(engineOf(row)), link: (row) => engineView(engineOf(row)) },
  { name: 'prefill engine', of: (row) => row.prefill && nameOf(row.prefill), link: (row) => engineView(row.prefill ?? '') },
  { name: 'reason', of: (row) => row.reason },
  { name: 'model', of: (row) => row.model },
  ...REQUESTER.map(requesterColumn),
  { name: 'picker', of: (row) => row.picker },
];
const requests = new Table(find('#requests .rows'), columns, 4);
const requestsOfEngine = new Table(find('#engine .rows'), columns.map((column) => ({ ...column })), 4);

/** @param {'wait' | 'compute' | 'decode' | 'displace'} name @param {string} hint @returns {Column<Candidate>} */
const seconds = (name, hint) => ({ name, hint, of: (row) => row[name], text: (row) => row[name].toFixed(3) });
/** @type {Column<Candidate>[]} */
const costs = [
  { name: 'engine', of: (row) => (row.peer ? `peer ${row.peer.name}` : nameOf(row.address)) },
  { name: 'cached', of: (row) => row.cached_tokens, hint: 'tokens of the prompt that need not be computed there' },
  {
    name: 'attention only', of: (row) => row.attention_only_tokens || undefined,
    hint: 'further tokens whose attention blocks are there, without a Mamba state or sliding window',
  },
  { name: 'cost', of: costOf, text: (row) => `${costOf(row).toFixed(3)} s`, hint: 'what the request costs its user and the others there' },
  seconds('wait', 'seconds for earlier prompts, room in the cache and the adapter'),
  seconds('compute', 'seconds for what is not cached there'),
  seconds('decode', 'seconds by which the larger batch slows responses'),
  seconds('displace', 'seconds for prefixes that lose their room, and for passing over attention blocks'),
  { name: 'in flight', of: (row) => row.requests, hint: 'requests of the picker that are not finished' },
  { name: 'waiting', of: (row) => row.waiting, hint: 'requests, as the engine says' },
  { name: 'running', of: (row) => row.running, hint: 'requests, as the engine says' },
];
/** Of another scheduler's choice, only the first columns are known. */
const MATCH_COLUMNS = 3;
let hasCosts = true;
const candidates = new Table(find('#why .rows'), costs.map((column, at) => ({
  ...column, of: (/** @type {Candidate} */ row) => (hasCosts || at < MATCH_COLUMNS ? column.of(row) : undefined),
})), 2, true);

/** The query of `GET /v1/decisions` for the filters in the page's address. */
export function decisionsQuery() {
  const { view, wanted } = place();
  if (view === 'engine') return String(new URLSearchParams({ limit: '50', engine: wanted.get('address') ?? '' }));

  const query = new URLSearchParams({ limit: wanted.has('q') || wanted.has('status') ? '1000' : '200' });
  for (const name of REQUESTER) {
    const value = wanted.get(name)?.trim();
    if (value) query.set(name, value);
  }
  return String(query);
}

/** @param {Table} table @param {Decision[]} rows */
function fill(table, rows) {
  longest = Math.max(1, ...rows.map((row) => row.result?.duration_us ?? 0));
  table.show(rows);
}

/** @param {Decision[]} decisions */
export function showRequestsOfEngine(decisions) {
  latestOfEngine = decisions;
  fill(requestsOfEngine, decisions);
  redraw(find('#engine-requests .faint'), decisions.length === 0 && 'none routed by KVAtlas, or reported to it');
}

/** @param {Decision[]} decisions The newest first. */
export function showRequests(decisions = latest) {
  latest = decisions;
  const { wanted } = place();
  const words = (wanted.get('q') ?? '').toLowerCase().split(/\s+/);
  const rows = latest.filter((row) => {
    const { kind, text } = statusOf(row);
    const requester = REQUESTER.map((name) => row[name]).join(' ');
    const all = `${row.request_id} ${text} ${engineOf(row)} ${nameOf(engineOf(row))} ${row.reason} ${row.model} ${row.picker} ${requester}`.toLowerCase();
    return kind === (wanted.get('status') ?? kind) && words.every((word) => all.includes(word));
  });
  fill(requests, rows);
  const compared = rows.filter(({ result }) => typeof result?.predicted_tokens === 'number' && result.cached_tokens !== null);
  const right = compared.filter(({ result }) => result?.predicted_tokens === result?.cached_tokens);
  const exact = compared.length ? ` · cached tokens exactly as predicted in ${count(right.length)} of ${count(compared.length)}` : '';
  const none = REQUESTER.some((name) => wanted.has(name)) ? 'No recent request has this API key, tenant and conversation.' : 'No picker or scheduler has reported a request here.';
  redraw(find('#requests .tools .faint'), latest.length ? `${count(rows.length)} of the latest ${count(latest.length)}${exact}` : none);
}

/** Clients may use an id twice, so a row's link has the request's time too. @param {Decision} row */
export const isAtWantedTime = (row) => [null, String(row.decided_at_ms)].includes(place().wanted.get('at'));

/** A request without an id is named by its time. @param {string} id */
export const listed = (id) => [...latest, ...latestOfEngine].find((row) => (row.request_id || String(row.decided_at_ms)) === id && isAtWantedTime(row));

/** @param {string} id @param {Decision | undefined} row */
export function explain(id, row) {
  redraw(find('#why h2'), `Request ${plain(id, 300)}`);
  showFacts(find('#why dl'), facts(row));
  find('#why .rows').hidden = !row?.endpoints.length;
  hasCosts = !row?.is_reported;
  candidates.show(row?.endpoints ?? []);
  if (!find('#why').open) find('#why').showModal();
}

/** @param {Decision | undefined} row @returns {import('./draw.js').Fact[]} */
function facts(row) {
  if (!row) return [['Not found', 'The request has not been sent yet, is more than ten minutes old, or its picker does not report to this process.']];
  const { result, causes, endpoints: [choice] } = row;
  const { tone, text } = statusOf(row);
  /** @param {typeof REQUESTER[number]} name */
  const filterLink = (name) => row[name] && link(address('requests', { [name]: row[name] }), row[name]);
  return [
    ['Status', box('span', `state ${tone}`, text)],
    ['API key', filterLink('key')],
    ['Tenant', filterLink('tenant')],
    ['Conversation', filterLink('conversation')],
    ['Time', joined(clock(row.decided_at_ms), row.queue_us && `${time(row.queue_us)} in the queue`, choice && `decided in ${time(row.decision_us)}`,
      result?.first_token_us && `first token after ${time(result.first_token_us)}`, result?.duration_us && `ended after ${time(result.duration_us)}`)],
    ['Model', plain(row.model)],
    ['Choice', choice && `${plain(nameOf(choice.address))}${row.eligible ? `, one of ${count(row.eligible)}` : ''}: ${(row.is_reported ? REPORTED_REASONS : REASONS)[row.reason] ?? plain(row.reason)}`],
    ['Hybrid model', row.endpoints.some((candidate) => candidate.attention_only_tokens) && ATTENTION_ONLY],
    ['Last tried', choice && engineOf(row) !== choice.address && plain(nameOf(engineOf(row)))],
    ['Prefill', row.prefill && plain(nameOf(row.prefill))],
    ['Fetched', row.source && `${count(row.fetched_tokens)} tokens from ${plain(nameOf(row.source))}`],
    ['Prompt', choice && joined(`${count(promptOf(row))} tokens`, `${count(predictedOf(row))} ${row.exact ? 'predicted' : 'estimated'} to be cached`,
      typeof result?.cached_tokens === 'number' && `${count(result.cached_tokens)} reported`, row.fallback && `tokens not compared: ${plain(row.fallback)}`)],
    ['Cache misses', causes && joined(causes.new && `${count(causes.new)} new`, causes.held_elsewhere && `${count(causes.held_elsewhere)} held elsewhere`,
      causes.evicted && `${count(causes.evicted)} evicted${causes.unused_ms ? ` (last used ${duration(causes.unused_ms / 1e3)} before)` : ''}`,
      causes.changed && `${count(causes.changed)} changed by the client${causes.changed_at ? ` at ${plain(causes.changed_at)}` : ''}`,
      causes.rewritten && `${count(causes.rewritten)} rewritten by the chat template`, causes.not_cacheable && `${count(causes.not_cacheable)} not cacheable`,
      causes.not_indexed && `${count(causes.not_indexed)} not in the index yet`,
      causes.unexplained && `${count(causes.unexplained)} unexplained`)],
    ['Reasons', plain(causes?.reasons?.join(', '))],
    ['Picker', plain(row.picker)],
    ['Engines', choice && row.prompt_tokens !== promptOf(row) && `compared for the ${count(row.prompt_tokens)} prompt tokens that the picker assumed`],
  ];
}

find('#why').addEventListener('close', () => place().wanted.has('id') && location.replace(changed({ id: '', at: '' })));
find('#why').addEventListener('click', (/** @type {Event} */ { target }) => target === find('#why') && find('#why').close());
find('#requests form').addEventListener('submit', (/** @type {Event} */ event) => {
  event.preventDefault();
  // Pickers report only the beginning of a long id.
  const id = find('#requests input').value.trim().slice(0, 256);
  if (id && requests.body.rows.length <= 1) location.hash = address('requests', { q: id, id });
});
