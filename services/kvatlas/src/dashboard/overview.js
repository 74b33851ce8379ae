// @ts-check
// The first view: eight figures with their history, the models, and the state of every member and process.

import { address, box, changed, chart, clock, duration, link, percent, place, rankOf, redraw, short, toneOf } from './draw.js';
import { showProcesses } from './processes.js';
import { count, find, make, plain, sortKey, Table } from './table.js';
import { enginesOf, FAILING, LONG_WAIT_S } from './trouble.js';

/**
 * The answer of `GET /v1/overview`; `openapi.yaml` describes it.
 * @typedef {{mean: number, p50: number | null, p95: number | null} | null} Latency
 * @typedef {{seconds: number, engines: {up: number, all: number} | null, under_way: {waiting: number, running: number} | null, requests: number, failed: number, rejected: number,
 *   prompt_tokens: number, cached_tokens: number, unreported_tokens: number, estimated_tokens?: number,
 *   saved_seconds: number, first_token: Latency, answer: Latency}} Figures
 * @typedef {{name: string, state: string, models: string[], disagreement?: string}} Member
 * @typedef {{level: string, subject: string, seen: string, expected: string, advice: string}} Finding
 * @typedef {{name: string, role: string, version: string, state: string, started_at_ms: number, gone_seconds: number | null,
 *   pools: string[], findings: Finding[]}} Process
 * @typedef {{waiting_at_pickers: number, longest_wait_seconds: number, waiting_in_engines: number, running: number}} UnderWay
 * @typedef {{name: string, now: Figures, total: Figures}} Model
 * @typedef {{findings: Finding[], engines: Member[], has_pool: boolean, peers: Member[], stores: Member[][], index: {state: string, blocks: number} | null,
 *   processes: Process[], under_way: UnderWay | null, saturated: {model: string, pool: string}[], own_part_only: string | null,
 *   source: string, range: string, now: Figures, total: Figures, steps: Figures[], age_seconds: number, models: Model[]}} Overview
 *
 * @typedef {(figures: Figures) => number | undefined} Measure
 * @typedef {object} Panel
 * @property {string} name
 * @property {Measure[]} lines The first is the figure.
 * @property {(value: number) => string} unit
 * @property {number} least
 * @property {(figures: Figures, isStep: boolean) => string | undefined} [figure] If it is not the first line's value.
 * @property {string} note
 * @property {string} [hint]
 * @property {string | false} [tone]
 */

/** A larger fleet is drawn as squares, and only engines in trouble are named. */
const NAMED = 24;

/** @param {number} part @param {number} whole */
const ratio = (part, whole) => (whole > 0 ? part / whole : undefined);
/** @type {Measure} */
const rate = (it) => ratio(it.requests, it.seconds);
/** A request may end in a later step than it began in. @type {Measure} */
const errors = (it) => ratio(it.failed, Math.max(it.failed, it.requests));
/** @type {Measure} */
const hits = (it) => ratio(it.cached_tokens, it.prompt_tokens);
/** Engines that the saved prefill would keep busy. @type {Measure} */
const busy = (it) => (latest?.overview.total.prompt_tokens ? ratio(it.saved_seconds, it.seconds) : undefined);
/** @param {Latency} latency */
const typical = (latency) => latency?.p50 ?? latency?.mean;
/** @param {number | undefined} value @param {(value: number) => string} unit */
const written = (value, unit) => (value === undefined ? '–' : unit(value));

/** @type {{overview: Overview, span: import('./draw.js').Span} | undefined} */
let latest;
/** The time that pointer or keys have chosen in the charts. @type {number | undefined} */
let pointedAt;

/** The requests that wait and those that run. @param {Overview} overview @param {string} model @returns {Panel[]} */
function underWayPanels({ under_way: underWay, saturated }, model) {
  const isSaturated = saturated.some((full) => !model || full.model === model);
  const waitsLong = (underWay?.longest_wait_seconds ?? 0) >= LONG_WAIT_S;

  /** The large figure is that of this moment. @param {number | undefined} present @returns {Panel['figure']} */
  const latestFigure = (present) => (_figures, isStep) => (isStep ? undefined : written(present, short));
  const waiting = underWay ? underWay.waiting_at_pickers + underWay.waiting_in_engines : undefined;

  return [{
    name: 'Requests waiting', lines: [(figures) => figures.under_way?.waiting], unit: short, least: 2,
    figure: latestFigure(waiting),
    note: underWay && waiting ? `${short(underWay.waiting_at_pickers)} at pickers, ${short(underWay.waiting_in_engines)} in engines` : '',
    tone: isSaturated && waitsLong ? 'bad' : (isSaturated || waitsLong) && 'warn',
  }, {
    name: 'Requests running', lines: [(figures) => figures.under_way?.running], unit: short, least: 2,
    figure: latestFigure(underWay?.running),
    note: underWay?.running ? 'as the engines say' : '',
  }];
}

/** Says how the cached tokens are known, unless engines have reported nearly all. @param {Figures} figures */
function basisOf({ prompt_tokens: all, unreported_tokens: unreported, estimated_tokens: estimated = 0 }) {
  if (estimated > all / 100) return estimated === all ? ', estimated' : `, estimated for ${percent(estimated / all)} of them`;
  if (unreported > all / 100) return unreported === all ? ', as predicted' : `, predicted for ${percent(unreported / all)} of them`;
  return '';
}

/** @param {Overview} overview @param {string} model @returns {Panel[]} */
function panels(overview, model) {
  const { now, total, source } = overview;
  const within = `in ${total.seconds >= 3_600 ? 'the last hour' : duration(Math.round(total.seconds))}`;
  const present = enginesOf(overview, model);
  const isCounted = source === 'decisions' || overview.has_pool;
  const kind = total.first_token || !total.answer ? 'first_token' : 'answer';
  const p95 = now[kind]?.p95 ?? total[kind]?.p95;
  return [{
    name: overview.has_pool ? 'Engines up' : 'Engines in the index', lines: [(it) => it.engines?.up, (it) => it.engines?.all], unit: short, least: 2,
    figure(it, isStep) {
      const engines = isStep ? it.engines : present;
      return engines && (engines.all || !model) ? `${count(engines.up)} of ${count(engines.all)}` : undefined;
    },
    note: model ? (present.all ? '' : 'for an adapter or alias, see its base model') : overview.index ? `${short(overview.index.blocks)} blocks cached` : '',
    tone: present.up < present.all && (present.up ? 'warn' : 'bad'),
  }, {
    name: 'Requests per second', lines: [isCounted ? rate : () => undefined], unit: short, least: 1,
    note: isCounted ? `${short(total.requests)} ${within}` : '',
  }, ...underWayPanels(overview, model), {
    name: 'Errors', lines: [source === 'decisions' ? errors : () => undefined], unit: percent, least: 0.02,
    note: source === 'decisions' ? `${short(total.failed)} ${within}${total.rejected ? `, and ${short(total.rejected)} invalid (4xx)` : ''}` : total.requests ? 'only the router sees them' : '',
    tone: `errors ${(errors(now) ?? 0) >= FAILING ? 'bad' : total.failed ? 'past' : 'idle'}`,
  }, {
    name: 'Tokens from caches', lines: [hits], unit: percent, least: 1, tone: 'saving',
    note: total.prompt_tokens ? `${written(hits(total), percent)} of ${short(total.prompt_tokens)} prompt tokens ${within}${basisOf(total)}` : '',
  }, {
    name: 'Prefill time saved', lines: [busy], unit: short, least: 0.01, tone: 'saving',
    figure: (it, isStep) => (isStep ? written(busy(it), (value) => `${short(value)} engines`) : written(total.prompt_tokens ? total.saved_seconds : undefined, duration)),
    note: total.saved_seconds ? `estimated ${within}, the work of ${short(busy(total) ?? 0)} engines` : '',
    hint: total.saved_seconds ? `Estimated: the cached tokens at ${short(total.cached_tokens / total.saved_seconds)} tokens/s. The chart has the engines that this would keep busy.` : '',
  }, {
    name: kind === 'answer' ? 'Time to the answer' : 'Time to the first token', unit: duration, least: 0.01,
    lines: [(it) => typical(it[kind]), (it) => it[kind]?.p95 ?? undefined],
    note: p95 ? `median · dashed: p95, ${duration(p95)}` : total[kind] ? 'mean' : '',
  }];
}

function drawPanels() {
  if (!latest) return;
  const { overview, span } = latest;
  const distances = span.times.map((time) => Math.abs(time - (pointedAt ?? 0)));
  const pointed = pointedAt === undefined || !distances.length ? undefined : distances.indexOf(Math.min(...distances));
  const figures = pointed === undefined ? overview.now : overview.steps[pointed];
  redraw(find('#panels'), ...panels(overview, place().wanted.get('model') ?? '').map(({ name, lines, unit, least, figure, note, hint, tone }) => {
    const value = figure?.(figures, pointed !== undefined) ?? written(lines[0](figures), unit);
    const drawn = lines.map((line, at) => ({ values: overview.steps.map(line), look: at ? 'thin' : 'area' }));
    const said = box('span', 'faint', pointed === undefined ? note : `at ${clock(span.times[pointed])}`);
    return box('div', `panel ${tone || ''}`, make('h2', { title: hint ?? '' }, name), box('p', 'figure', box('b', '', value), ' ', said), chart(drawn, span, unit, least, pointed));
  }));
}

/** @param {number | undefined} time */
function point(time) {
  pointedAt = time;
  drawPanels();
}

find('#panels').addEventListener('pointermove', (/** @type {PointerEvent} */ { target, clientX }) => {
  const plot = target instanceof Element && target.closest('.plot')?.getBoundingClientRect();
  const span = latest?.span;
  point(plot && span ? span.from + ((span.to - span.from) * (clientX - plot.left)) / plot.width : undefined);
});
for (const name of ['pointerleave', 'blur']) find('#panels').addEventListener(name, () => point(undefined));
find('#panels').addEventListener('keydown', (/** @type {KeyboardEvent} */ { key }) => {
  const direction = { ArrowLeft: -1, ArrowRight: 1 }[key];
  if (!direction || !latest) return point(undefined);
  const { from, to } = latest.span;
  point(Math.min(to, Math.max(from, (pointedAt ?? to) + direction * (latest.overview.range === '1h' ? 30e3 : 5e3))));
});

/** @typedef {Model & {up: number, all: number}} ModelRow */
/** @param {string} name @param {(row: ModelRow) => number | undefined} of @param {(value: number) => string} unit */
const column = (name, of, unit) => ({ name, of, look: 'number', text: (/** @type {ModelRow} */ row) => written(of(row), unit) });

const models = new Table(find('#by-model .rows'), [
  { name: 'model', of: (/** @type {ModelRow} */ row) => row.name, link: (/** @type {ModelRow} */ row) => changed({ model: row.name }) },
  {
    name: 'engines', look: 'number', of: (/** @type {ModelRow} */ row) => row.up,
    text: (/** @type {ModelRow} */ row) => (row.all ? `${count(row.up)} of ${count(row.all)}` : '–'),
    paint: (/** @type {HTMLElement} */ cell, /** @type {ModelRow} */ row) => cell.classList.toggle('failing', row.up < row.all),
  },
  column('from caches', (row) => hits(row.total), percent),
  column('requests', (row) => row.total.requests, short),
  column('errors', (row) => (latest?.overview.source === 'decisions' ? errors(row.total) : undefined), percent),
  column('prefill saved', (row) => row.total.saved_seconds, duration),
  column('first token', (row) => typical(row.total.first_token), duration),
], 3);

/** @param {string} title @param {Member[]} members @param {boolean} isListed Whether the view of engines has them. */
function group(title, members, isListed) {
  if (members.length === 0) return false;
  const isLarge = members.length > NAMED;
  const keyed = members.filter((it) => !isLarge || toneOf(it.state) !== 'good' || it.disagreement).map((it) => ({ ...it, key: `${rankOf(it.state)}${sortKey(it.name)}` }));
  const named = keyed.sort((a, b) => (a.key < b.key ? -1 : 1)).slice(0, NAMED).map(({ name, state, disagreement }) =>
    box('li', '', isListed ? link(address('endpoints', { q: name }), name) : box('span', '', plain(name)),
      make('span', { className: `state ${toneOf(state)}`, title: plain(disagreement, 300) }, plain(disagreement ? `${state}, disputed` : state))));
  const kinds = [...new Set(members.map((it) => it.state))].sort().sort((a, b) => rankOf(a) - rankOf(b));
  const states = kinds.map((state) => ({ state, number: members.filter((it) => it.state === state).length }));
  // Characters, because thousands of elements would slow the page.
  const squares = states.filter(() => isLarge).map(({ state, number }) => {
    const run = box('span', `squares ${toneOf(state)}`, '\u25a0\u200b'.repeat(Math.min(number, 2_000)));
    return Object.assign(run, { ariaHidden: 'true' });
  });
  const sums = states.filter(() => members.length > 1).map(({ state, number }) => `${count(number)} ${state}`).join(', ');
  return box('div', '', box('h2', '', title, box('span', 'faint', ` ${sums}`)), box('p', 'map', ...squares), box('ul', 'members', ...named));
}

/** @param {Overview} overview */
export function showOverview(overview) {
  const { steps, index, source, total } = overview;
  const model = place().wanted.get('model') ?? '';
  const to = Date.now();
  let end = to - 1e3 * overview.age_seconds;
  const times = [...steps].reverse().map((step) => (end -= 1e3 * step.seconds) + 1e3 * step.seconds).reverse();
  latest = { overview, span: { from: Math.min(times[0] ?? to, to - 60_000), to, times } };
  drawPanels();

  const names = new Set(['', ...overview.models.map((it) => it.name), model]);
  redraw(find('#model'), ...[...names].map((name) => make('option', { value: name }, plain(name, 60) || 'All models')));
  find('#model').value = model;
  redraw(find('#range'), ...[['10m', '10 min'], ['1h', '1 hour']].map(([range, text]) =>
    Object.assign(link(changed({ range }), text), { ariaCurrent: range === overview.range ? 'true' : null })));
  redraw(find('#source'), source === 'decisions' ? `Rates, shares and latencies are of the last 30 s.${index ? '' : ' Only this picker’s requests count.'}`
    : total.requests ? 'Another router sends the requests. These figures come from the engines’ own metrics.'
      : overview.has_pool ? 'No request has been seen yet.' : 'No picker has reported a request. Beside another router, kvatlas standalone --endpoint shows the engines’ own figures.');

  find('#by-model').hidden = overview.models.length < 2;
  models.show(overview.models.map((it) => ({ ...it, ...enginesOf(overview, it.name) })));
  const copy = index ? [{ name: 'index', state: index.state, models: [] }] : [];
  redraw(find('#members'),
    group('Engines', overview.engines.filter((it) => !model || it.models.includes(model)), true),
    group('Peers', overview.peers, true), group('Store', [...overview.stores.flat(), ...copy], false));
  showProcesses(overview);
}

find('#model').addEventListener('change', () => (location.hash = changed({ model: find('#model').value })));
