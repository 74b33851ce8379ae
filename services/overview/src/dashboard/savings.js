// @ts-check
// Why tokens were computed, and what more cache would give. The sentences are the server's.

import { address, box, duration, link, percent, place, redraw, short, sized } from './draw.js';
import { find, plain } from './table.js';

/**
 * The answer of `GET /v1/savings`; `openapi.yaml` describes it.
 * @typedef {{name: string, share: number}} Requester
 * @typedef {{label: string, tokens: number, share: number, detail: string | null, remedy: string, example: string | null,
 *   keys?: Requester[], tenants?: Requester[], conversations?: Requester[]}} Cause
 * @typedef {{computed_tokens: number, held_elsewhere_tokens: number, share: number, evicted_tokens: number,
 *   evicted_seconds_before: number | null, remedy: string | null, caveat?: string | null}} Events
 * @typedef {{model: string | null, hit_rate: number | null, causes: Cause[], events: Events | null,
 *   caveats?: string[], more_cache_note?: string | null, events_note?: string | null,
 *   more_cache: {times: number, saved_tokens: number, hit_rate: number | null}[]}} Sums
 * @typedef {{fleet: Sums, models: Sums[]}} Savings
 */

/** @param {string} name @param {number} share @param {string} figure @param {(Node | string)[]} more */
function row(name, share, figure, ...more) {
  return box('li', '', box('h3', '', name), sized(box('div', 'meter'), { share }), box('b', '', figure), ...(more.length ? [box('p', '', ...more)] : []));
}

/** The keys, tenants or conversations that a cause names. `kvatlas report` lists more. */
const REQUESTERS_SHOWN = 3;

/** Each name links to its requests. @param {string} attribute @param {Requester[]} requesters */
function requesterLine(attribute, requesters = []) {
  if (requesters.length === 0) return '';

  const parts = requesters.slice(0, REQUESTERS_SHOWN).flatMap(({ name, share }, index) =>
    [index ? ', ' : `By ${attribute}: `, link(address('requests', { [attribute]: name }), name), ` ${percent(share)}`]);
  return box('span', 'faint requesters', ...parts);
}

/** @param {Cause} cause */
function causeRow({ label, share, tokens, detail, remedy, example, keys, tenants, conversations }) {
  const requesters = [requesterLine('key', keys), requesterLine('tenant', tenants), requesterLine('conversation', conversations)].filter(Boolean);
  const facts = box('span', 'faint', `${short(tokens)} tokens${detail ? `, ${plain(detail, 300)}` : ''}. `);
  return row(plain(label), share, percent(share), facts, `${plain(remedy, 600).replace(/`(.*?)`/g, '“$1”')} `, example ? link(address('requests', { id: example }), 'Example') : '', ...requesters);
}

/** What events alone show, beside another router. @param {Events} events @param {string | null} [note] */
function eventRows({ computed_tokens: all, held_elsewhere_tokens: held, evicted_tokens: evicted, evicted_seconds_before: before, remedy }, note) {
  const causes = [
    { label: 'held by another engine', tokens: held, detail: null, remedy: remedy ?? '' },
    { label: 'evicted', tokens: evicted, detail: before === null ? null : `about ${duration(before)} before`, remedy: note ?? 'More cache would keep them.' },
    { label: 'new or changed', tokens: all - held - evicted, detail: null, remedy: 'KV events cannot distinguish the two. Only the requests that KVAtlas routes show which it is.' },
  ].filter((it) => it.tokens > 0);
  return causes.sort((a, b) => b.tokens - a.tokens).map((it) => causeRow({ ...it, example: null, share: it.tokens / all }));
}

/** @param {Savings | null} savings */
export function showSavings(savings) {
  const model = place().wanted.get('model');
  const sums = model ? savings?.models.find((it) => it.model === model) : savings?.fleet;
  const events = sums?.events?.computed_tokens ? sums.events : undefined;
  const causes = sums?.causes.length ? sums.causes.map(causeRow) : events ? eventRows(events, sums?.more_cache_note) : [];
  find('#causes').hidden = causes.length === 0;
  redraw(find('#causes h2'), 'Causes of cache misses', model && box('span', 'faint', ' with the model’s adapters and aliases'));
  redraw(find('#causes ol'), ...causes);

  const today = sums?.hit_rate ?? null;
  const note = sums?.more_cache_note;
  const larger = (note ? [] : sums?.more_cache ?? []).map(({ times, hit_rate: rate, saved_tokens: saved }) => {
    const share = rate ?? saved / Math.max(1, events?.computed_tokens ?? 0);
    return row(`${times} × the cache`, share, percent(share));
  });
  const hasRates = !note && typeof sums?.more_cache[0]?.hit_rate === 'number';
  find('#capacity').hidden = causes.length === 0 && !sums?.events_note;
  redraw(find('#capacity h2 + p'), !note && (hasRates ? 'estimated cache hit rate' : 'estimated share of the computed tokens that it would save'));
  redraw(find('#capacity ol'), hasRates && today !== null && row('today', today, percent(today)), ...larger);
  const held = sums?.causes.length && events ? `By the engines’ KV events, ${percent(events.share)} of ${short(events.computed_tokens)} computed tokens were held by another engine.` : '';
  redraw(find('#causes > p'), plain([...sums?.caveats ?? [], held, events?.caveat].join(' ').trim(), 1200));
  redraw(find('#capacity ol + p'), plain([note, sums?.events_note].join(' ').trim().replace(/`(.*?)`/g, '“$1”'), 600));
}
