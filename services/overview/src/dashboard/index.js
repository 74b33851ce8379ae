// @ts-check
// The panels of the index service: its size, the Score calls of all scorers, KV events, and the index's age.

import { counted, duration, percent, place, short } from './draw.js';
import { ratio, within } from './panels.js';
import { failedCalls, FAILING } from './trouble.js';

/**
 * @import { Overview } from './overview.js'
 * @typedef {{seconds: number, calls: number, failed: number, refused?: number, rejected: number, rejected_unexpectedly?: number, prompt_tokens: number, matched_tokens: number,
 *   p50_seconds: number | null, p99_seconds: number | null, messages: number, age_ms: number | null,
 *   blocks: number | null, engines: number | null}} IndexSpan
 * @typedef {import('./panels.js').Series<IndexSpan>} IndexSeries
 * @typedef {import('./panels.js').Panel<IndexSpan>} IndexPanel
 */

/** A scorer calls its index stale from this age on. */
const STALE_MS = 5_000;

export const INDEX_NOTE = 'All scorers and models together. Rates and latencies in large type cover the last 30 s.';

/** The index's figures, if the reader has chosen them or KVAtlas serves only as an index. @param {Overview} overview */
export function chosenIndexSeries({ index, source, has_pool: hasPool, under_way: underWay }) {
  const isRouting = source === 'decisions' || underWay?.waiting_at_pickers;
  const isOnlyIndex = !isRouting && (!hasPool || index?.history?.total.calls);
  const chosen = place().wanted.get('figures') ?? (isOnlyIndex ? 'index' : 'requests');
  return chosen === 'index' ? index?.history : undefined;
}

/** @param {Overview} overview @param {IndexSeries} series @returns {IndexPanel[]} */
export function indexPanels(overview, series) {
  const ofCalls = [callsPanel(series), errorsPanel(series), latencyPanel(series), matchedPanel(series)];
  const hasOnlyPeers = overview.peers.length > 0 && overview.engines.length === 0 && series.total.messages === 0;
  return hasOnlyPeers ? ofCalls : [...ofCalls, enginesPanel(), blocksPanel(), messagesPanel(series), agePanel(overview, series)];
}

/** @param {IndexSeries} series @returns {IndexPanel} */
function callsPanel({ total }) {
  return {
    name: 'Score calls per second',
    lines: [(span) => ratio(span.calls, span.seconds)], unit: short, least: 1,
    note: `${short(total.calls)} ${within(total)}`,
  };
}

/** @param {IndexSeries} series @returns {IndexPanel} */
function errorsPanel({ now, total }) {
  const refused = total.refused ? `, ${short(total.refused)} of them by overload` : '';
  const invalid = total.rejected_unexpectedly ? `, ${short(total.rejected_unexpectedly)} of them invalid or denied` : '';
  const isFailing = (ratio(failedCalls(now), now.calls) ?? 0) >= FAILING;

  return {
    name: 'Failed calls',
    lines: [(span) => ratio(failedCalls(span), span.calls)],
    unit: percent, least: 0.02,
    note: `${short(failedCalls(total))} ${within(total)}${refused}${invalid}`,
    hint: 'A scorer was overloaded, late or not ready. Or the call was invalid or denied, such as for an unknown model or with a revoked token. Pickers ask about every request, so their invalid calls do not count.',
    tone: `errors ${isFailing ? 'bad' : failedCalls(total) ? 'past' : 'idle'}`,
  };
}

/** @param {IndexSeries} series @returns {IndexPanel} */
function latencyPanel({ now, total }) {
  const p99 = now.p99_seconds ?? total.p99_seconds;
  return {
    name: 'Score latency',
    lines: [(span) => span.p50_seconds ?? undefined, (span) => span.p99_seconds ?? undefined], unit: duration, least: 0.001,
    note: p99 ? `median; P99 is ${duration(p99)} (dashed)` : '',
    hint: 'The time inside the scorer, with tokenization and without the network.',
  };
}

/** @param {IndexSeries} series @returns {IndexPanel} */
function matchedPanel({ total }) {
  const matched = ratio(total.matched_tokens, total.prompt_tokens);
  return {
    name: 'Matched share of prompts',
    lines: [(span) => ratio(span.matched_tokens, span.prompt_tokens)], unit: percent, least: 1, tone: 'saving',
    note: matched === undefined ? '' : `${within(total)}: ${percent(matched)} of ${short(total.prompt_tokens)} tokens`,
    hint: 'The share of prompt tokens that the best engine for each prompt had cached. A peer cluster counts with its estimate.',
  };
}

/** @returns {IndexPanel} */
const enginesPanel = () => ({ name: 'Engines in the index', lines: [(span) => span.engines ?? undefined], unit: short, least: 2, note: '' });

/** @returns {IndexPanel} */
const blocksPanel = () => ({ name: 'Blocks in the index', lines: [(span) => span.blocks ?? undefined], unit: short, least: 2, note: '' });

/** @param {IndexSeries} series @returns {IndexPanel} */
function messagesPanel({ total }) {
  return {
    name: 'KV event messages per second',
    lines: [(span) => ratio(span.messages, span.seconds)], unit: short, least: 1,
    note: `${short(total.messages)} ${within(total)}`,
    hint: 'An engine publishes the events of one step as one message.',
  };
}

/** @param {Overview} overview @param {IndexSeries} series @returns {IndexPanel} */
function agePanel({ stores }, { now }) {
  const nodes = stores.flat();
  const working = nodes.filter((node) => !/^(silent|foreign)/.test(node.state));

  return {
    name: 'Age of the index',
    lines: [(span) => (span.age_ms === null ? undefined : span.age_ms / 1e3)], unit: duration, least: 1,
    note: `highest in the last 30 s${nodes.length ? `; ${working.length} of ${counted(nodes.length, 'store node')} up` : ''}`,
    hint: 'The longest time that a scorer had not heard from its store, sampled every 5 s.',
    tone: (now.age_ms ?? 0) >= STALE_MS ? 'bad' : working.length < nodes.length && 'warn',
  };
}
