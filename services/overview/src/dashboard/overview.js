// @ts-check
// The first view: the fleet's figures with their history, the models, and the state of every member and process.

import { showComparison } from './comparison.js';
import { box, changed, duration, link, memberItem, percent, place, rankOf, redraw, short, toneOf, written } from './draw.js';
import { chosenIndexSeries, INDEX_NOTE, indexPanels } from './index.js';
import { errors, fleetPanels, hits, showPanels, sourceNote, typical } from './panels.js';
import { showProcesses } from './processes.js';
import { ago, count, find, make, plain, some, sortKey, Table } from './table.js';
import { enginesOf } from './trouble.js';

/**
 * The answer of `GET /v1/overview`; `openapi.yaml` describes it.
 * @typedef {{mean: number, p50: number | null, p95: number | null} | null} Latency
 * @typedef {{seconds: number, engines: {up: number, all: number} | null, under_way: {waiting: number, running: number} | null, requests: number, failed: number, rejected: number, retried: number,
 *   objective_requests: number, objective_met: number,
 *   prompt_tokens: number, cached_tokens: number, unreported_tokens: number, estimated_tokens?: number, from_metrics_tokens?: number,
 *   saved_seconds: number, first_token: Latency, answer: Latency}} Figures
 * @typedef {{name: string, address: string, state: string, models: string[], disagreement?: string, cluster?: string}} Member
 * @typedef {{level: string, kind?: string, subject: string, seen: string, expected: string, advice: string}} Finding
 * @typedef {{name: string, role: string, version: string, state: string, started_at_ms: number, gone_seconds: number | null,
 *   pools: string[], findings: Finding[]}} Process
 * @typedef {{waiting_at_pickers: number, longest_wait_seconds: number, waiting_in_engines: number, running: number}} UnderWay
 * @typedef {{name: string, now: Figures, total: Figures}} Model
 * @typedef {{cluster: string, state: string, models: string[], caveat?: string, age_ms: number, keys: number, best_matches: number}} Peer
 * @typedef {{findings: Finding[], merged_findings: Finding[], engines: Member[], has_pool: boolean, missing_engines?: number, peers: Member[], stores: Member[][],
 *   index: {cluster?: string, state: string, blocks: number, peers?: Peer[], history?: import('./index.js').IndexSeries} | null, hint?: string | null, awaits_candidates?: boolean,
 *   processes: Process[], under_way: UnderWay | null, saturated: {model: string, pool: string}[], own_part_only: string | null,
 *   source: string, range: string, now: Figures, total: Figures, steps: Figures[], age_seconds: number, models: Model[],
 *   learning?: {summary: string, publishers: {name: string, progress: string}[]} | null,
 *   demo?: import('./comparison.js').Comparison}} Overview
 */

/** A larger fleet is drawn as squares, and only engines in trouble are named. */
const NAMED = 24;

/** @typedef {Model & {up: number, all: number, errors: number | undefined}} ModelRow */
/** @param {string} name @param {(row: ModelRow) => number | undefined} of @param {(value: number) => string} unit */
const column = (name, of, unit) => ({ name, of, look: 'number', text: (/** @type {ModelRow} */ row) => written(of(row), unit) });

const models = new Table(find('#by-model .rows'), [
  { name: 'model', of: (/** @type {ModelRow} */ row) => row.name, link: (/** @type {ModelRow} */ row) => changed({ model: row.name }) },
  {
    name: 'engines', look: 'number', of: (/** @type {ModelRow} */ row) => row.up,
    text: (/** @type {ModelRow} */ row) => (row.all ? `${count(row.up)} of ${count(row.all)}` : '–'),
    paint: (/** @type {HTMLElement} */ cell, /** @type {ModelRow} */ row) => cell.classList.toggle('failing', row.up < row.all),
  },
  column('cache hit rate', (row) => hits(row.total), percent),
  column('requests', (row) => row.total.requests, short),
  column('errors', (row) => row.errors, percent),
  column('prefill saved', (row) => row.total.saved_seconds, duration),
  column('TTFT', (row) => typical(row.total.first_token), duration),
], 3);

const peers = new Table(find('#peers .rows'), [
  { name: 'cluster', of: (/** @type {Peer} */ row) => row.cluster },
  {
    name: 'state', of: (/** @type {Peer} */ row) => (row.caveat ? `${row.state}, ${row.caveat}` : row.state),
    paint: (/** @type {HTMLElement} */ cell, /** @type {Peer} */ row) => cell.classList.toggle('failing', toneOf(row.state) === 'bad'),
  },
  { name: 'models', of: (/** @type {Peer} */ row) => some(row.models) },
  { name: 'age', look: 'number', of: (/** @type {Peer} */ row) => row.age_ms, text: (/** @type {Peer} */ row) => ago(row.age_ms / 1e3) },
  { name: 'sampled keys', look: 'number', of: (/** @type {Peer} */ row) => row.keys },
  {
    name: 'best matches', look: 'number', of: (/** @type {Peer} */ row) => row.best_matches,
    hint: 'Answers of this scorer in which the peer had a longer match than any other cluster.',
  },
], 0, true);

/** @param {string} title @param {Member[]} members @param {boolean} hasViews Whether each member has an engine's view. */
function group(title, members, hasViews) {
  if (members.length === 0) return false;
  const isLarge = members.length > NAMED;
  const keyed = members.filter((it) => !isLarge || toneOf(it.state) !== 'good' || it.disagreement).map((it) => ({ ...it, key: `${rankOf(it.state)}${sortKey(it.name)}` }));
  const named = keyed.sort((a, b) => (a.key < b.key ? -1 : 1)).slice(0, NAMED).map((member) => memberItem(member, hasViews));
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

/** Links that set the parameter `name` of the address. @param {string} name @param {Record<string, string>} labels @param {string} current */
function showSwitch(name, labels, current) {
  redraw(find(`#${name}`), ...Object.entries(labels).map(([value, label]) =>
    Object.assign(link(changed({ [name]: value }), label), { ariaCurrent: value === current ? 'true' : null })));
}

/** The panels of either the requests or the index. @param {Overview} overview @param {string} model */
function showFigures(overview, model) {
  const ofIndex = chosenIndexSeries(overview);
  if (ofIndex) showPanels(find('#panels'), ofIndex, indexPanels(overview, ofIndex));
  else showPanels(find('#panels'), overview, fleetPanels(overview, model));

  find('#figures').hidden = !overview.index?.history;
  showSwitch('figures', { requests: 'Requests', index: 'Index' }, ofIndex ? 'index' : 'requests');
  showSwitch('range', { '10m': '10 min', '1h': '1 hour' }, overview.range);
  redraw(find('#source'), ofIndex ? INDEX_NOTE : sourceNote(overview));
}

/** @param {Overview} overview */
export function showOverview(overview) {
  const { index, source } = overview;
  const model = place().wanted.get('model') ?? '';
  showComparison(overview);
  showFigures(overview, model);

  const names = new Set(['', ...overview.models.map((it) => it.name), model]);
  redraw(find('#model'), ...[...names].map((name) => make('option', { value: name }, plain(name, 60) || 'All models')));
  find('#model').value = model;

  find('#by-model').hidden = overview.models.length < 2 || Boolean(chosenIndexSeries(overview));
  models.show(overview.models.map((it) => ({ ...it, ...enginesOf(overview, it.name), errors: source === 'decisions' ? errors(it.total) : undefined })));
  find('#peers').hidden = !index?.peers?.length;
  peers.show(index?.peers ?? []);

  const copy = index ? [{ name: 'index', address: '', state: index.state, models: [] }] : [];
  redraw(find('#members'),
    group('Engines', overview.engines.filter((it) => !model || it.models.includes(model)), true),
    group('Peer clusters', overview.peers, true), group('Store', [...overview.stores.flat(), ...copy], false));
  showProcesses(overview);
}

find('#model').addEventListener('change', () => (location.hash = changed({ model: find('#model').value })));
