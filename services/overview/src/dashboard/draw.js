// @ts-check
// What the views share: units, states, the address bar, charts, and drawing without disturbing the reader.

import { count, make, plain } from './table.js';

/** @typedef {'good' | 'warn' | 'bad' | 'idle'} Tone */

/** @type {Record<string, Tone>} Any other state of an engine, a peer, a store or a process is bad. */
const TONES = {
  up: 'good', indexed: 'good', idle: 'good', live: 'good', leader: 'good', follower: 'good', learner: 'good',
  starting: 'warn', asleep: 'warn', candidate: 'warn', disconnected: 'warn', 'without events': 'warn', draining: 'idle', removed: 'idle',
  ready: 'good', reconnecting: 'warn', vanished: 'warn', stopping: 'idle', left: 'idle', replaced: 'idle',
};

/** @param {string} state @returns {Tone} */
export const toneOf = (state) => TONES[state] ?? 'bad';

/** Trouble comes first. @param {string} state */
export const rankOf = (state) => ['bad', 'warn', 'good', 'idle'].indexOf(toneOf(state));

/** @param {string} tag @param {string} className @param {(Node | string)[]} children @returns {HTMLElement} */
export const box = (tag, className, ...children) => make(tag, className ? { className } : {}, ...children);

/** @param {number} number */
export function short(number) {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log10(number * 1.0005 || 1) / 3)));
  return `${Number((number / 1e3 ** power).toPrecision(number < 1 ? 2 : 3))}${['', 'k', 'M', 'G', 'T'][power]}`;
}

/** Never rounds to none or to all. @param {number} share */
export function percent(share) {
  if (share > 0 && share < 0.001) return '<0.1 %';
  return `${share < 0.1 || share > 0.99 ? Math.floor(share * 1e3 + 1e-6) / 10 : Math.round(share * 100)} %`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds > 0 && seconds < 0.9995) return `${Number((seconds * 1e3).toPrecision(seconds < 0.1 ? 2 : 3))} ms`;
  const [unit, name] = seconds < 100 ? [1, 's'] : seconds < 6_000 ? [60, 'min'] : [3_600, 'h'];
  return `${count(seconds / unit < 10 ? seconds / unit : Math.round(seconds / unit))} ${name}`;
}

/** @param {number | undefined} value @param {(value: number) => string} unit */
export const written = (value, unit) => (value === undefined ? '–' : unit(value));

/** Local time, without the names of zones, which a new page would have to load first. @param {number} ms Unix time */
export const clock = (ms) => new Date(ms - 60_000 * new Date(ms).getTimezoneOffset()).toISOString().slice(11, 19);

/** @param {number} number @param {string} noun */
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** @param {string} endpoint Such as `[fd00::1]:8000`. */
export const hostOf = (endpoint) => endpoint.replace(/:\d+$/, '').replace(/[[\]]/g, '');

/** The view and its parameters, from an address such as `#requests?id=7`. */
export function place() {
  const [view, ...query] = location.hash.slice(1).split('?');
  return { view, wanted: new URLSearchParams(query.join('?')) };
}

/** @param {string} view @param {Record<string, string>} parameters Empty ones are left out. */
export function address(view, parameters = {}) {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return `#${view}${query && `?${query}`}`;
}

/** The address of an engine's view. @param {string} engine */
export const engineView = (engine) => address('engine', { address: engine });

/** The present address with other parameters. @param {Record<string, string>} changes */
export const changed = (changes) => address(place().view || 'overview', { ...Object.fromEntries(place().wanted), ...changes });

/** @param {string} href @param {string} text */
export const link = (href, text) => make('a', { href }, plain(text));

/** An item of a list of members. @param {import('./overview.js').Member} member @param {boolean} hasView Whether it links to an engine's view. */
export function memberItem({ name, address: engine, state, disagreement }, hasView) {
  const label = hasView && engine ? link(engineView(engine), name) : box('span', '', plain(name));
  const text = plain(disagreement ? `${state}, disputed` : state);
  return box('li', '', label, make('span', { className: `state ${toneOf(state)}`, title: plain(disagreement, 300) }, text));
}

/** @param {HTMLElement} element @param {Record<string, number>} shares Set as `--name: 50%`. */
export function sized(element, shares) {
  for (const [name, share] of Object.entries(shares)) element.style.setProperty(`--${name}`, `${(100 * share).toFixed(2)}%`);
  return element;
}

/**
 * Gives `parent` these children. Only what differs is changed, so that focus and selection stay.
 * @param {Element} parent @param {(Node | string | false | null | undefined)[]} children
 */
export function redraw(parent, ...children) {
  const wanted = children.flatMap((child) => (!child ? [] : typeof child === 'string' ? new Text(child) : child));
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
  wanted.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old) return parent.append(node);
    if (old.isEqualNode(node)) return;
    if (!(old instanceof Element && node instanceof Element) || old.tagName !== node.tagName) return old.replaceWith(node);
    for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of node.attributes) {
      // The page's policy forbids the attribute, and allows the property.
      if (name === 'style' && old instanceof HTMLElement) old.style.cssText = value;
      else if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    redraw(old, ...node.childNodes);
  });
}

/** @typedef {[string, Node | string | null | undefined | false]} Fact A name, and a value that may be missing. */

/** Fills a `<dl>` with the facts that have a value. @param {Element} list @param {Fact[]} facts */
export function showFacts(list, facts) {
  redraw(list, ...facts.flatMap(([name, value]) => (value ? [box('dt', '', name), box('dd', '', value)] : [])));
}

/** @param {(string | number | null | undefined | false)[]} parts */
export const joined = (...parts) => parts.filter(Boolean).join(', ');

// A chart over time with both axes. Everything is placed in percent, so it needs no measuring.

/**
 * @typedef {object} Line
 * @property {(number | undefined)[]} values One for each step; a gap where there is none.
 * @property {string} look `area`, or `thin` or `baseline` for a second line.
 * @typedef {{from: number, to: number, times: number[]}} Span In Unix milliseconds; `times` are the steps' ends.
 * @typedef {{time: number, label: string}} Mark A vertical line.
 */

const TICKS_S = [5, 15, 30, 60, 120, 300, 600, 900];

/** @param {string} tag @param {Record<string, string>} attributes @param {Node[]} children */
function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** The smallest round number from `value` on whose half is round too. @param {number} value */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 4, 6, 8].find((digit) => digit * power >= value) ?? 10);
}

/**
 * @param {Line[]} lines @param {Span} span @param {(value: number) => string} unit
 * @param {number} least The vertical axis reaches at least this far.
 * @param {Mark[]} marks
 */
export function chart(lines, { from, to, times }, unit, least, marks) {
  if (lines[0].values.every((value) => value === undefined)) return box('div', 'plot empty', 'no data');
  const top = roundUp(Math.max(least, ...lines.flatMap((line) => line.values.map((value) => value ?? 0))));
  const across = (/** @type {number} */ ms) => Math.max(0, (ms - from) / (to - from));
  const paths = lines.flatMap(({ values, look }) => {
    let [line, area] = ['', ''];
    values.forEach((value, at) => {
      if (value === undefined) return;
      const [start, end] = [times[at - 1] ?? from, times[at]].map((ms) => (100 * across(ms)).toFixed(2));
      const y = (100 - (100 * value) / top).toFixed(2);

      // After a gap the line begins with its step, so that a single value is more than a dot.
      if (values[at - 1] === undefined) {
        line += `M${start} ${y}`;
        area += `M${start} 100V${y}`;
      }
      line += `L${end} ${y}`;
      area += `L${end} ${y}${values[at + 1] === undefined ? 'V100Z' : ''}`;
    });
    return look === 'area' ? [svg('path', { class: look, d: area }), svg('path', { d: line })] : [svg('path', { class: look, d: line })];
  });
  const tick = 1e3 * (TICKS_S.find((seconds) => (to - from) / seconds <= 4_500) ?? 900);
  const labels = [];
  for (let ms = Math.ceil(from / tick) * tick; ms < to; ms += tick) {
    if (across(ms) > 0.04 && across(ms) < 0.94) labels.push(sized(box('time', '', clock(ms).slice(0, tick < 60_000 ? 8 : 5)), { x: across(ms) }));
  }
  const levels = [0, 0.5, 1].map((share) => sized(box('span', '', share ? unit(share * top) : '0'), { y: share }));
  const marked = marks.map(({ time, label }) => sized(box('i', '', label), { x: across(time) }));
  const plot = box('div', 'plot', ...levels, svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' }, ...paths), ...labels, ...marked);
  plot.ariaHidden = 'true';
  return plot;
}
