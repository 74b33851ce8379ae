// @ts-check
// The demo's card: the cache hit rate and the TTFT of the same requests under KVAtlas and under round robin.

import { box, chart, counted, memberItem, percent, redraw, written } from './draw.js';
import { ago, find } from './table.js';

/**
 * The field `demo` of `GET /v1/overview`; `comparison.rs` describes it.
 * @typedef {{served: number, failed: number, hit_rate: number | null, mean_ttft_seconds: number | null}} RouterFigures
 * @typedef {{kvatlas: RouterFigures, round_robin: RouterFigures}} Pair
 * @typedef {{curl: string, now: Pair, steps: Pair[], incidents: {letter: string, text: string, age_seconds: number}[]}} Comparison
 */

const ROUTERS = /** @type {const} */ ([
  { key: 'kvatlas', legend: '━━ KVAtlas', look: 'area' },
  { key: 'round_robin', legend: '╍╍ round robin', look: 'baseline' },
]);

/** Both routers get the same unit. @param {number} value */
const seconds = (value) => `${value.toFixed(2)} s`;

const MEASURES = /** @type {const} */ ([
  { field: 'hit_rate', name: 'Cache hit rate', note: 'of prompt tokens in the last 30 s', unit: percent, least: 1 },
  { field: 'mean_ttft_seconds', name: 'Time to first token (TTFT)', note: 'mean of the last 30 s', unit: seconds, least: 0.1 },
]);

/** @param {import('./overview.js').Overview} overview */
export function showComparison({ demo: comparison, engines }) {
  find('#comparison').hidden = !comparison;
  if (!comparison) return;

  const byName = [...engines].sort((one, other) => (one.name < other.name ? -1 : 1));
  const incidents = comparison.incidents.map(({ letter, text, age_seconds: age }) =>
    box('li', '', box('b', '', letter), ` ${text} `, box('span', 'faint', `${ago(age)} ago`)));
  const notice = box('li', 'faint', 'In a few seconds the demo crashes an engine in both fleets, and then drains another one.');

  redraw(find('#comparison .charts'), ...MEASURES.map((measure) => compared(comparison, measure)));
  redraw(find('#comparison .members'), ...byName.map((engine) => memberItem(engine, true)));
  redraw(find('#comparison .incidents'), ...(incidents.length ? [box('li', 'faint', 'Scripted, in both fleets:'), ...incidents] : [notice]));
  redraw(find('#comparison pre'), comparison.curl);
}

/** @param {Comparison} comparison @param {typeof MEASURES[number]} measure */
function compared({ now, steps, incidents }, { field, name, note, unit, least }) {
  const to = Date.now();
  const from = to - 1e3 * steps.length;
  const span = { from, to, times: steps.map((_step, index) => from + 1e3 * (index + 1)) };

  const figures = ROUTERS.map(({ key, legend, look }) => {
    const failures = now[key].failed ? `, ${counted(now[key].failed, 'request')} failed` : '';
    return box('p', `figure ${look}`, box('b', '', written(now[key][field] ?? undefined, unit)), legend + failures);
  });
  const lines = ROUTERS.map(({ key, look }) => ({ look, values: steps.map((step) => step[key][field] ?? undefined) }));
  const marks = incidents.map(({ letter, age_seconds: age }) => ({ time: to - 1e3 * age, label: letter }));

  return box('div', '',
    box('h2', '', name, box('span', 'faint', ` ${note}`)),
    box('div', 'routers', ...figures),
    chart(lines, span, unit, least, marks));
}
