// @ts-check
// One engine's view: its state, findings, cache and figures. `requests.js` adds its latest requests.

import { box, counted, hostOf, joined, percent, place, redraw, showFacts, toneOf } from './draw.js';
import { enginePanels, showPanels, sourceNote } from './panels.js';
import { ago, count, find, MEDIA, plain, some } from './table.js';
import { article, knowsRequests } from './trouble.js';

/**
 * @import { Fact } from './draw.js'
 * @import { Finding, Overview } from './overview.js'
 *
 * An entry of `GET /v1/pools`, and one of `GET /v1/endpoints` with it; `openapi.yaml` describes both.
 * @typedef {{kind: string, version: string | null, role?: string, models: string[], requests: number, conversations: number,
 *   load: {kv_usage: number} | null, disagreement?: string, peer?: {region: string | null}}} PooledEngine
 * @typedef {{pooled?: PooledEngine, rank?: number, model?: string, trust?: string, trust_reason?: string, last_event_us?: number | null, blocks?: Record<string, number>,
 *   learning?: {phase: string} | null, progress?: string}} Rank
 */

/** Such as `suspect (upper_bound)`. @param {Rank} rank */
export const trustOf = ({ trust, trust_reason: reason }) => (reason ? `${trust} (${reason})` : trust);

/** The address of the engine whose data the view has. @type {string | undefined} */
let shownAddress;

/** Empties the view if it has another engine's data, which would stay until the next responses come. */
export function enterEngineView() {
  const address = place().wanted.get('address') ?? '';
  if (address === shownAddress) return;

  shownAddress = address;
  redraw(find('#engine h2'), plain(address));
  for (const part of document.querySelectorAll('#engine :is(dl, .findings, .panels, tbody)')) redraw(part);
}

/** @param {Overview} overview With the figures of this engine. */
export function showEngine(overview) {
  const address = shownAddress ?? '';
  // Engines of different clusters may share an address, and then have one history.
  const engines = [...overview.engines, ...overview.peers].filter((member) => member.address === address);

  const titles = engines.flatMap(({ name, state }, index) =>
    [index > 0 && ' together with ', plain(name), name !== address && box('span', 'faint', ` ${plain(address)}`), ' ', box('span', `state ${toneOf(state)}`, plain(state))]);
  const unknown = [plain(address), ' ', box('span', 'state idle', 'unknown, or no longer in the pool')];
  redraw(find('#engine h2'), ...(engines.length ? titles : unknown));

  // The topic of an engine's events may have its host without the port.
  const names = [address, hostOf(address), ...engines.map((engine) => engine.name)];
  const findings = overview.findings.filter((finding) => isAbout(finding, names));
  redraw(find('#engine .findings'), ...findings.map(article));

  redraw(find('#engine .source'), sourceNote(overview));
  showPanels(find('#engine .panels'), overview, enginePanels(overview));
  find('#engine .panels').hidden = !knowsRequests(overview);
  find('#engine-requests').hidden = !overview.index || !knowsRequests(overview);
}

/** A subject is such as `endpoint NAME` or `CLUSTER/ADDRESS#RANK (KIND)`. @param {Finding} finding @param {string[]} names */
function isAbout({ subject }, names) {
  const forms = [subject, subject.replace(/(#\d+|, port \d+)?( \(.*\))?$/, '')];
  return names.some((name) => forms.some((form) => form === name || form.endsWith(` ${name}`) || form.endsWith(`/${name}`)));
}

/** @param {Rank[]} ranks The engine's rows in the list of engines. */
export function showEngineFacts(ranks) {
  const pooled = ranks[0]?.pooled;
  /** @type {Fact[]} */
  const facts = pooled ? poolFacts(pooled) : [['Models', plain(ranks[0]?.model)]];

  if (ranks.length && !pooled?.peer) facts.push(...cacheFacts(ranks));
  showFacts(find('#engine dl'), facts);
}

/** @param {PooledEngine} engine @returns {Fact[]} */
function poolFacts({ kind, version, role, models, requests, conversations, load, disagreement, peer }) {
  return [
    ['Kind', plain(peer ? joined('peer cluster', peer.region) : joined(`${kind} ${version ?? ''}`.trim(), role))],
    ['Models', some(models)],
    ['Sent by KVAtlas', `${counted(requests, 'request')} in flight, ${counted(conversations, 'active conversation')}`],
    ['KV cache usage', load ? `${percent(load.kv_usage)}, by running requests` : 'unknown, because no metrics were read'],
    ['Pickers disagree', plain(disagreement, 300)],
  ];
}

/** The sums of all data-parallel ranks. @param {Rank[]} ranks @returns {Fact[]} */
function cacheFacts(ranks) {
  const tiers = MEDIA.map((tier) => {
    const blocks = ranks.reduce((sum, rank) => sum + (rank.blocks?.[tier] ?? 0), 0);
    return blocks && `${count(blocks)} on ${tier.replace(/^.pu$/, (name) => name.toUpperCase())}`;
  });
  const trust = joined(...new Set(ranks.map(trustOf)));
  const rankCount = new Set(ranks.map((row) => row.rank ?? 0)).size;
  const lastEventUs = Math.max(...ranks.map((rank) => rank.last_event_us ?? 0));
  const learning = ranks.filter((row) => row.learning)
    .map((row) => `${rankCount > 1 ? `rank ${row.rank} ` : ''}${row.progress ?? row.learning?.phase}`);

  return [
    ['Cached blocks', joined(...tiers) || 'none known'],
    ['KV events', lastEventUs ? `last one ${ago(Date.now() / 1e3 - lastEventUs / 1e6)} ago, trust ${trust}` : 'none received'],
    ['Learning', plain(learning.join('; '), 600)],
    ['Data-parallel ranks', rankCount > 1 && count(rankCount)],
  ];
}
