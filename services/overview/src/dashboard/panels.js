// @ts-check
// The panels of the fleet and of one engine. Each has a figure, and a chart of that figure's history.

import { box, chart, clock, duration, percent, redraw, short, written } from './draw.js';
import { count, make } from './table.js';
import { enginesOf, FAILING, LONG_WAIT_S } from './trouble.js';

/**
 * @import { Span } from './draw.js'
 * @import { Figures, Latency, Overview } from './overview.js'
 *
 * @typedef {(figures: Figures) => number | undefined} Measure
 */

/**
 * @template T The figures of a span of time.
 * @typedef {{now: T, total: T, steps: T[], age_seconds: number}} Series
 */

/**
 * @template [T=Figures]
 * @typedef {object} Panel
 * @property {string} name
 * @property {((figures: T) => number | undefined)[]} lines The first is the figure.
 * @property {(value: number) => string} unit
 * @property {number} least The vertical axis reaches at least this far.
 * @property {(figures: T, isStep: boolean) => string | undefined} [figure] If it is not the first line's value.
 * @property {string} note
 * @property {string} [hint]
 * @property {string | false} [tone]
 */

/** @param {number} part @param {number} whole */
export const ratio = (part, whole) => (whole > 0 ? part / whole : undefined);
/** A request may end in a later step than it began in. @type {Measure} */
export const errors = (figures) => ratio(figures.failed, Math.max(figures.failed, figures.requests));
/** @type {Measure} */
export const hits = (figures) => ratio(figures.cached_tokens, figures.prompt_tokens);
/** @param {Latency} latency */
export const typical = (latency) => latency?.p50 ?? latency?.mean;
/** @type {Measure} */
const unknown = () => undefined;

/** @param {{seconds: number}} total */
export const within = (total) => `in the last ${total.seconds >= 3_600 ? 'hour' : duration(Math.round(total.seconds))}`;

/** @param {Overview} overview @param {string} model Empty for all models. */
export function fleetPanels(overview, model) {
  const isSaturated = overview.saturated.some((full) => !model || full.model === model);
  return [
    enginesPanel(overview, model), ratePanel(overview), waitingPanel(overview, isSaturated), runningPanel(overview),
    errorsPanel(overview), hitsPanel(overview), savedPanel(overview), latencyPanel(overview),
  ];
}

/** @param {Overview} overview With the figures of one engine. */
export function enginePanels(overview) {
  return [
    hitsPanel(overview), latencyPanel(overview), ratePanel(overview),
    { ...waitingPanel(overview, false), note: '' }, { ...runningPanel(overview), note: '' }, engineErrorsPanel(overview),
  ];
}

/** Says where the panels' figures come from. @param {Overview} overview */
export function sourceNote({ source, index, total, has_pool: hasPool }) {
  if (source === 'decisions') return `Rates and latencies in large type cover the last 30 s.${index ? '' : ' Only this picker’s requests count.'}`;
  if (total.requests) return 'Another router sends the requests. These figures come from the engines’ own metrics.';
  if (hasPool) return 'No request has been seen yet.';
  return 'No picker or scheduler has reported a request. For the engines of a pool, KVAtlas also shows their own figures.';
}

/** @param {Overview} overview @param {string} model @returns {Panel} */
function enginesPanel(overview, model) {
  const present = enginesOf(overview, model);
  const noteOfModel = present.all ? '' : 'for an adapter or alias, see its base model';
  const noteOfFleet = overview.index ? `${short(overview.index.blocks)} blocks indexed` : '';

  return {
    name: overview.has_pool ? 'Engines up' : 'Engines in the index',
    lines: [(figures) => figures.engines?.up, (figures) => figures.engines?.all], unit: short, least: 2,
    figure(figures, isStep) {
      const engines = isStep ? figures.engines : present;
      return engines && (engines.all || !model) ? `${count(engines.up)} of ${count(engines.all)}` : undefined;
    },
    note: model ? noteOfModel : noteOfFleet,
    tone: present.up < present.all && (present.up ? 'warn' : 'bad'),
  };
}

/** @param {Overview} overview @returns {Panel} */
function ratePanel({ source, total, has_pool: hasPool }) {
  const isCounted = source === 'decisions' || hasPool;
  return {
    name: 'Requests per second',
    lines: [isCounted ? (figures) => ratio(figures.requests, figures.seconds) : unknown], unit: short, least: 1,
    note: isCounted ? `${short(total.requests)} ${within(total)}` : '',
  };
}

/** Makes the large figure that of this moment. @param {number | undefined} present @returns {Panel['figure']} */
const presentFigure = (present) => (_figures, isStep) => (isStep ? undefined : written(present, short));

/** @param {Overview} overview @param {boolean} isSaturated @returns {Panel} */
function waitingPanel({ under_way: underWay }, isSaturated) {
  const waitsLong = (underWay?.longest_wait_seconds ?? 0) >= LONG_WAIT_S;
  const waiting = underWay ? underWay.waiting_at_pickers + underWay.waiting_in_engines : undefined;

  return {
    name: 'Requests waiting',
    lines: [(figures) => figures.under_way?.waiting], unit: short, least: 2,
    figure: presentFigure(waiting),
    note: underWay && waiting ? `${short(underWay.waiting_at_pickers)} at pickers, ${short(underWay.waiting_in_engines)} in engines` : '',
    tone: isSaturated && waitsLong ? 'bad' : (isSaturated || waitsLong) && 'warn',
  };
}

/** @param {Overview} overview @returns {Panel} */
function runningPanel({ under_way: underWay }) {
  return {
    name: 'Requests running',
    lines: [(figures) => figures.under_way?.running], unit: short, least: 2,
    figure: presentFigure(underWay?.running),
    note: underWay?.running ? 'from the engines’ metrics' : '',
  };
}

/** @param {Overview} overview @returns {Panel} */
function errorsPanel({ now, total, source }) {
  const isCounted = source === 'decisions';
  const invalid = total.rejected ? `, and ${short(total.rejected)} invalid (4xx)` : '';
  const uncounted = total.requests ? 'only the router sees them' : '';

  return {
    name: 'Errors',
    lines: [isCounted ? errors : unknown], unit: percent, least: 0.02,
    note: isCounted ? `${short(total.failed)} ${within(total)}${invalid}` : uncounted,
    tone: `errors ${(errors(now) ?? 0) >= FAILING ? 'bad' : total.failed ? 'past' : 'idle'}`,
  };
}

/** A retry hides an engine's failure from the client, but should not from the operator. @param {Overview} overview @returns {Panel} */
function engineErrorsPanel(overview) {
  const { total } = overview;
  const panel = errorsPanel(overview);
  if (!total.retried) return panel;

  return {
    ...panel,
    name: 'Errors and retries', tone: 'errors past',
    lines: [(figures) => ratio(figures.failed + figures.retried, figures.requests)],
    note: `${short(total.failed)} failed and ${short(total.retried)} retried elsewhere ${within(total)}`,
  };
}

/** @param {Overview} overview @returns {Panel} */
function hitsPanel({ total }) {
  return {
    name: 'Cache hit rate',
    lines: [hits], unit: percent, least: 1, tone: 'saving',
    note: total.prompt_tokens ? `${within(total)}: ${written(hits(total), percent)} of ${short(total.prompt_tokens)} tokens${basisOf(total)}` : '',
    hint: 'The share of prompt tokens that engines took from their prefix caches.',
  };
}

/** Says how the cached tokens are known, unless engines have reported nearly all. @param {Figures} figures */
function basisOf({ prompt_tokens: all, unreported_tokens: unreported, estimated_tokens: estimated = 0, from_metrics_tokens: counted = 0 }) {
  if (estimated > all / 100) return estimated === all ? ', estimated' : `, estimated for ${percent(estimated / all)} of them`;
  if (counted > all / 100) return counted === all ? ', by the engines’ metrics' : `, by the engines’ metrics for ${percent(counted / all)} of them`;
  if (unreported > all / 100) return unreported === all ? ', as predicted' : `, predicted for ${percent(unreported / all)} of them`;
  return '';
}

/** @param {Overview} overview @returns {Panel} */
function savedPanel({ total }) {
  /** The engines that the saved prefill would keep busy. @type {Measure} */
  const busy = total.prompt_tokens ? (figures) => ratio(figures.saved_seconds, figures.seconds) : unknown;
  const engines = (/** @type {number} */ number) => (short(number) === '1' ? '1 engine' : `${short(number)} engines`);
  const saved = total.prompt_tokens ? total.saved_seconds : undefined;

  return {
    name: 'Prefill time saved',
    lines: [busy], unit: short, least: 0.01, tone: 'saving',
    figure: (figures, isStep) => (isStep ? written(busy(figures), engines) : written(saved, duration)),
    note: saved ? `estimated ${within(total)}, the work of ${engines(busy(total) ?? 0)}` : '',
    hint: saved ? `Estimated from the cached tokens, at ${short(total.cached_tokens / saved)} tokens/s. The chart shows how many engines this work would keep busy.` : '',
  };
}

/** Only a streamed response shows its first token. @param {Overview} overview @returns {Panel} */
function latencyPanel({ now, total }) {
  const kind = total.first_token || !total.answer ? 'first_token' : 'answer';
  const p95 = now[kind]?.p95 ?? total[kind]?.p95;
  const lineNote = p95 ? `median; P95 is ${duration(p95)} (dashed)` : total[kind] ? 'mean' : '';
  const objectiveNote = total.objective_requests ? `${percent(total.objective_met / total.objective_requests)} met the TTFT objective ${within(total)}` : '';

  return {
    name: kind === 'answer' ? 'Response time' : 'Time to first token (TTFT)',
    lines: [(figures) => typical(figures[kind]), (figures) => figures[kind]?.p95 ?? undefined], unit: duration, least: 0.01,
    note: [lineNote, objectiveNote].filter(Boolean).join('; '),
  };
}

// Drawing. One view is visible at a time, so the views share this state.

/** @type {{parent: Element, series: Series<any>, panels: Panel<any>[], span: Span} | undefined} */
let shown;
/** The time that pointer or keys have chosen in the charts. @type {number | undefined} */
let pointedAt;

/**
 * @template {{seconds: number}} T
 * @param {Element} parent @param {Series<T>} series @param {Panel<T>[]} panels
 */
export function showPanels(parent, series, panels) {
  if (shown?.parent !== parent) pointedAt = undefined;
  shown = { parent, series, panels, span: spanOf(series) };
  draw();
}

/** @param {Series<{seconds: number}>} series @returns {Span} */
function spanOf({ steps, age_seconds: age }) {
  const to = Date.now();
  const times = [];

  let from = to - 1e3 * age;
  for (const step of [...steps].reverse()) {
    times.unshift(from);
    from -= 1e3 * step.seconds;
  }
  return { from, to, times };
}

function draw() {
  if (!shown) return;
  const { parent, series, panels, span } = shown;

  const distances = span.times.map((time) => Math.abs(time - (pointedAt ?? 0)));
  const pointed = pointedAt === undefined || !distances.length ? undefined : distances.indexOf(Math.min(...distances));
  const figures = pointed === undefined ? series.now : series.steps[pointed];
  const marks = pointed === undefined ? [] : [{ time: span.times[pointed], label: '' }];

  redraw(parent, ...panels.map(({ name, lines, unit, least, figure, note, hint, tone }) => {
    const value = figure?.(figures, pointed !== undefined) ?? written(lines[0](figures), unit);
    const caption = box('span', 'faint', pointed === undefined ? note : `at ${clock(span.times[pointed])}`);
    const drawn = lines.map((line, index) => ({ values: series.steps.map(line), look: index ? 'thin' : 'area' }));

    return box('div', `panel ${tone || ''}`,
      make('h2', { title: hint ?? '' }, name),
      box('p', 'figure', box('b', '', value), caption),
      chart(drawn, span, unit, least, marks));
  }));
}

/** @param {number | undefined} time */
function point(time) {
  pointedAt = time;
  draw();
}

/** @param {PointerEvent} event */
function followPointer({ target, clientX }) {
  const plot = target instanceof Element && target.closest('.plot')?.getBoundingClientRect();
  const span = shown?.span;
  point(plot && span ? span.from + ((span.to - span.from) * (clientX - plot.left)) / plot.width : undefined);
}

/** @param {KeyboardEvent} event */
function followArrows({ key }) {
  const direction = { ArrowLeft: -1, ArrowRight: 1 }[key];
  if (!direction || !shown) return point(undefined);

  const { from, to } = shown.span;
  const step = 1e3 * (shown.series.steps[0]?.seconds ?? 0);
  point(Math.min(to, Math.max(from, (pointedAt ?? to) + direction * step)));
}

for (const parent of /** @type {NodeListOf<HTMLElement>} */ (document.querySelectorAll('.panels'))) {
  parent.addEventListener('pointermove', followPointer);
  parent.addEventListener('keydown', followArrows);
  for (const name of ['pointerleave', 'blur']) parent.addEventListener(name, () => point(undefined));
}
