// @ts-check
// The verdict on the fleet, and doctor's findings below it.

import { box, counted, duration, link, percent, place, redraw, toneOf } from './draw.js';
import { count, find, plain, some } from './table.js';

/**
 * @import { Overview, Finding } from './overview.js'
 * @import { Tone } from './draw.js'
 */

/** Kinds of findings that are shown before the rest is folded away. */
const SHOWN = 3;

/** A smaller share of failed requests is no trouble of the fleet. */
export const FAILING = 0.01;

/** Requests that have waited for this many seconds are part of the verdict, as they are of doctor's findings. */
export const LONG_WAIT_S = 5;

const ICONS = { good: '1a7f4b', warn: 'd98a00', bad: 'd1242f', idle: '6b7580' };

/** @param {Overview} overview @param {string} model Empty: all. */
export function enginesOf({ engines }, model = '') {
  const serving = engines.filter((it) => it.state !== 'draining' && (!model || it.models.includes(model)));
  return { up: serving.filter((it) => toneOf(it.state) === 'good').length, all: serving.length };
}

/** @typedef {[unknown, Tone, string]} Check Whether it holds, and what the verdict then says. */

/** @param {Overview} overview @returns {Check[]} */
function overloadChecks({ saturated, under_way: underWay }) {
  const models = [...new Set(saturated.map(({ model }) => model))].filter(Boolean);
  const waiting = underWay?.waiting_at_pickers ?? 0;
  const longest = underWay?.longest_wait_seconds ?? 0;
  const waitsLong = longest >= LONG_WAIT_S;
  const tone = waitsLong && saturated.length ? 'bad' : 'warn';

  return [
    [saturated.length, tone, `All engines ${models.length ? `of ${some(models)} ` : ''}are saturated`],
    [waitsLong, tone, `${counted(waiting, 'request')} waiting, the oldest for ${duration(longest)}`],
  ];
}

/** @param {Overview} overview @returns {Check[]} */
function clusterChecks({ engines, peers, processes }) {
  const disputed = [...engines, ...peers].filter((member) => member.disagreement);
  const vanished = processes.filter((process) => process.state === 'vanished');
  const names = vanished.map((process) => `${process.role} ${process.name}`);

  return [
    [disputed.length, 'warn', `Pickers disagree about ${counted(disputed.length, 'endpoint')}`],
    [vanished.length, 'warn', vanished.length > 1 ? `${vanished.length} processes have vanished` : `The ${some(names)} has vanished`],
  ];
}

/** Whether anything tells of requests. An index service knows only of Score calls. @param {Overview} overview */
export const knowsRequests = ({ has_pool: hasPool, source, total }) => hasPool || source === 'decisions' || total.requests > 0;

/** A store none of whose nodes answers may be healthy behind a broken link. @param {Overview} overview @returns {Check[]} */
function storeChecks({ stores }) {
  return stores.map((nodes) => {
    const voters = nodes.filter((node) => !node.state.endsWith('learner'));
    const up = voters.filter((node) => !/^(silent|foreign)$/.test(node.state)).length;
    const store = nodes[0]?.cluster ? `The store ${plain(nodes[0].cluster)}` : 'The store';
    const trouble = up ? `has no majority: ${up} of ${counted(voters.length, 'node')} up` : 'cannot be reached';
    return [voters.length > 0 && 2 * up <= voters.length, 'bad', `${store} ${trouble}`];
  });
}

/** Pickers route without a failed call's answer, so such calls are errors only for other callers. @param {Overview} overview @returns {Check} */
function scoreCheck({ index, source }) {
  const { failed = 0, refused = 0, calls = 0 } = index?.history?.now ?? {};
  const refusing = refused / Math.max(1, calls);
  if (refusing >= FAILING && 2 * refused >= failed) {
    return [true, source === 'decisions' ? 'warn' : 'bad', `Overloaded scorers refuse ${percent(refusing)} of Score calls`];
  }

  const failing = failed / Math.max(1, calls);
  return [source !== 'decisions' && failing >= FAILING, 'bad', `${percent(failing)} of Score calls fail`];
}

/** @param {Overview} overview */
function showScope({ own_part_only: reason }) {
  find('#scope').hidden = !reason;
  redraw(find('#scope'), reason ? `The dashboard shows only the part of this process, because ${plain(reason, 400)}.` : '');
}

/** @param {Overview} overview */
function showHint({ hint }) {
  find('#hint').hidden = !hint;
  redraw(find('#hint'), hint && plain(hint, 1_000));
}

/** Learning is no trouble, so it leaves the verdict alone. @param {Overview} overview */
function showLearning({ learning }) {
  find('#learning').hidden = !learning;
  if (learning) redraw(find('#learning'), `KVAtlas is ${plain(learning.summary)}. `, link('#endpoints?q=learning', 'See the progress'));
}

/** @param {Overview} overview */
function showCluster({ index }) {
  const name = index?.cluster === 'default' ? '' : plain(index?.cluster, 40);
  find('#cluster').hidden = !name;
  redraw(find('#cluster'), name);
}

/** @param {Overview} overview */
export function showTrouble(overview) {
  showCluster(overview);
  showScope(overview);
  showLearning(overview);
  showHint(overview);
  const { findings, now, peers } = overview;
  const { up, all } = enginesOf(overview);
  const drained = overview.engines.length - all;
  const peersAway = peers.filter((peer) => toneOf(peer.state) !== 'good').map((peer) => `${peer.name} is ${peer.state}`);
  const peersUp = peers.length - peersAway.length;
  const incomplete = (overview.index?.peers ?? []).filter((peer) => peer.state === 'live' && peer.caveat).map((peer) => peer.cluster);
  const indexed = overview.engines.some((it) => it.state === 'idle') ? 'in the index or idle' : 'in the index';
  const verb = overview.has_pool ? 'up' : indexed;
  const missing = overview.missing_engines ?? 0;
  // In an engine's view the figures are that engine's, and say nothing about the fleet.
  const failing = place().view === 'engine' ? 0 : Math.min(1, now.failed / Math.max(1, now.requests));
  const isServed = (/** @type {string} */ model) => enginesOf(overview, model).up > 0;
  const unserved = [...new Set(overview.engines.flatMap((it) => (/^(up|indexed|draining)$/.test(it.state) ? [] : it.models)))].filter((it) => !isServed(it));
  /** @type {Check[]} */
  const checks = [
    [all === 0 && peers.length === 0 && !overview.awaits_candidates, overview.has_pool ? 'bad' : 'warn', `No engine is ${overview.has_pool || overview.index ? verb : 'known here'}`],
    [up < all, up ? 'warn' : 'bad', `${count(up)} of ${counted(all, 'engine')} ${verb}${drained ? `, and ${count(drained)} more draining` : ''}`],
    [overview.has_pool && missing, 'warn', `The index lacks ${count(missing)} of ${counted(all, 'engine')}`],
    [up && unserved.length, 'bad', `No engine of ${some(unserved)} is ${verb}`],
    [failing >= FAILING, 'bad', `${percent(failing)} of requests fail`],
    [peersAway.length, all || peersUp ? 'warn' : 'bad', `${peersUp} of ${counted(peers.length, 'peer')} up: ${some(peersAway)}`],
    [incomplete.length, 'warn', `Matches may be missing at ${some(incomplete)}`],
    ...storeChecks(overview),
    scoreCheck(overview),
    ...overloadChecks(overview),
    ...clusterChecks(overview),
  ];
  const troubles = checks.filter(([holds]) => holds).sort(([, a], [, b]) => Number(b === 'bad') - Number(a === 'bad'));
  const errors = findings.filter((finding) => finding.level === 'error');
  const isBad = errors.length > 0 || troubles.some(([, tone]) => tone === 'bad');
  const tone = isBad ? 'bad' : troubles.length || findings.length ? 'warn' : 'good';
  const kinds = alike(findings);
  const withoutEngines = overview.awaits_candidates ? 'Ready for the first Pick call' : `${counted(peersUp, 'peer')} up`;
  const working = all ? `${all === 1 ? 'The engine is' : `All ${count(all)} engines are`} ${verb}` : withoutEngines;
  const fine = drained && all ? `${counted(all, 'engine')} ${verb}, ${count(drained)} draining` : working;
  const said = troubles.length ? troubles.map(([, , text]) => text) : [kinds.length ? `Trouble with ${some([kinds[0][0].subject])}` : fine];
  const calm = overview.has_pool ? 'Nothing is wrong.' : 'No findings. Only a gateway or picker can say whether the engines work, and none reports to this process.';
  const aside = failing >= FAILING && overview.index ? link('#requests?status=failed', 'See the requests') : !troubles.length && (kinds.length ? `${fine}.` : calm);
  showVerdict(tone, said.join('. '), aside);
  // Warnings are often the consequences of an error.
  const shown = Math.min(SHOWN, kinds.filter(([first]) => first.level === kinds[0][0].level).length);
  redraw(find('#findings'), ...kinds.slice(0, shown).map(article));
  find('#more').hidden = kinds.length === shown;
  redraw(find('#more summary'), counted(kinds.length - shown, 'more finding'));
  redraw(find('#more div'), ...kinds.slice(shown, 200).map(article));
}

/** Also in the head of every view, and in the browser's tab. @param {Tone} tone @param {string} text @param {Node | string | false} aside */
export function showVerdict(tone, text, aside) {
  find('#trouble').className = tone;
  redraw(find('#verdict'), box('strong', '', `${text}.`), ' ', aside && box('span', '', aside));
  find('#status').className = `state ${tone}`;
  redraw(find('#status'), text);
  document.title = [find('#cluster').textContent, tone !== 'good' && text, 'KVAtlas'].filter(Boolean).join(' · ');
  const icon = `data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'><rect width='16' height='16' rx='4' fill='%23${ICONS[tone]}'/></svg>`;
  const element = find('link[rel=icon]');
  if (element.getAttribute('href') !== icon) element.setAttribute('href', icon);
}

/** Many engines often have the same finding. Errors come first. @param {Finding[]} findings */
export function alike(findings) {
  /** @type {Map<string, Finding[]>} */
  const kinds = new Map();
  for (const finding of findings) {
    const kind = `${finding.level} ${finding.advice}`;
    kinds.set(kind, kinds.get(kind) ?? []).get(kind)?.push(finding);
  }
  return [...kinds.values()].sort(([a], [b]) => Number(b.level === 'error') - Number(a.level === 'error'));
}

/** @param {Finding[]} findings */
export function article(findings) {
  const [{ level, seen, expected, advice }] = findings;
  const subjects = findings.map((one) => (one.seen === seen ? one.subject : `${one.subject} (${one.seen})`).replace(/^(endpoint |default\/)/, ''));
  const right = findings.every((one) => one.expected === expected) ? ` · expected: ${plain(expected, 500)}` : '';
  const text = (/** @type {string} */ name, /** @type {string} */ value) => box('p', '', box('span', 'faint', `${name} `), plain(value, 1_000));
  return box('article', '',
    box('span', `state ${level === 'error' ? 'bad' : 'warn'}`, level),
    box('div', '', box('h3', '', plain(seen, 700)), box('p', '', some(subjects), box('span', 'faint', right)), text('Fix:', advice)));
}
