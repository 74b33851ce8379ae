// @ts-check
// The demo's card: the cache hit rate and the TTFT of the same requests under KVAtlas and under round robin.

import { box, chart, duration, percent, redraw, written } from './draw.js';
import { ago, find } from './table.js';

/**
 * The field `demo` of `GET /v1/overview`; `comparison.rs` describes it.
 * @typedef {{requests: number, hit_rate: number, mean_ttft_seconds: number}} RouterFigures
 * @typedef {{kvatlas: RouterFigures | null, round_robin: RouterFigures | null}} Pair
 * @typedef {{curl: string, now: Pair, steps: Pair[], incidents: {text: string, age_seconds: number}[]}} Comparison
 */

const ROUTERS = /** @type {const} */ ([
  { key: 'kvatlas', legend: '━━ KVAtlas', look: 'area' },
  { key: 'round_robin', legend: '╍╍ round robin', look: 'baseline' },
]);

const MEASURES = /** @type {const} */ ([
  { field: 'hit_rate', name: 'Cache hit rate', note: 'of prompt tokens in the last 30 s', unit: percent, least: 1 },
  { field: 'mean_ttft_seconds', name: 'Time to first token (TTFT)', note: 'mean of the last 30 s', unit: duration, least: 0.1 },
]);

/** The letter that an incident has in the charts and in the list. @param {number} index */
const letterOf = (index) => String.fromCharCode('A'.charCodeAt(0) + index);

/** @param {Comparison | undefined} comparison */
export function showComparison(comparison) {
  find('#comparison').hidden = !comparison;
  if (!comparison) return;

  const incidents = comparison.incidents.map(({ text, age_seconds: age }, index) =>
    box('li', '', box('b', '', letterOf(index)), ` ${text} `, box('span', 'faint', `${ago(age)} ago`)));
  const notice = box('li', 'faint', 'In a few seconds an engine crashes in both fleets, and then another one is drained.');

  redraw(find('#comparison .charts'), ...MEASURES.map((measure) => compared(comparison, measure)));
  redraw(find('#comparison .incidents'), ...(incidents.length ? incidents : [notice]));
  redraw(find('#comparison pre'), comparison.curl);
}

/** @param {Comparison} comparison @param {typeof MEASURES[number]} measure */
function compared({ now, steps, incidents }, { field, name, note, unit, least }) {
  const to = Date.now();
  const from = to - 1e3 * steps.length;
  const span = { from, to, times: steps.map((_step, index) => from + 1e3 * (index + 1)) };

  const figures = ROUTERS.map(({ key, legend, look }) => box('p', `figure ${look}`, box('b', '', written(now[key]?.[field], unit)), legend));
  const lines = ROUTERS.map(({ key, look }) => ({ look, values: steps.map((step) => step[key]?.[field]) }));
  const marks = incidents.map(({ age_seconds: age }, index) => ({ time: to - 1e3 * age, label: letterOf(index) }));

  return box('div', '',
    box('h2', '', name, box('span', 'faint', ` ${note}`)),
    box('div', 'routers', ...figures),
    chart(lines, span, unit, least, marks));
}
