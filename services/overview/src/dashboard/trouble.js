// @ts-check
// The verdict on the fleet, and doctor's findings below it.

import { box, counted, duration, link, percent, place, redraw, toneOf } from './draw.js';
import { count, find, plain, some } from './table.js';

/**
 * @import { Overview, Finding } from './overview.js'
 * @import { IndexSpan } from './index.js'
 * @import { Tone } from './draw.js'
 */

/** Findings that are shown before the rest is folded away. The first error is always shown. */
const SHOWN = 3;

/** A smaller share of failed requests is no trouble of the fleet. */
export const FAILING = 0.01;

/** A smaller share of invalid requests is their clients' own business. The chart's alert has the same threshold. */
const INVALID = 0.25;

/** Fewer invalid requests are a mistyped command. */
const INVALID_MIN = 5;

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

/** The calls that got no answer, except those of pickers that any scorer would reject. @param {Partial<IndexSpan>} span */
export const failedCalls = ({ failed = 0, rejected_unexpectedly: rejected = 0 }) => failed + rejected;

/** Pickers route without a failed call's answer, so the scorers' own failures are errors only for other callers. @param {Overview} overview @returns {Check} */
function scoreCheck({ index, source }) {
  /** @type {Partial<IndexSpan>} */
  const span = index?.history?.now ?? {};
  const { refused = 0, rejected_unexpectedly: rejected = 0, calls = 0 } = span;
  const refusing = refused / Math.max(1, calls);
  if (refusing >= FAILING && 2 * refused >= failedCalls(span)) {
    return [true, source === 'decisions' ? 'warn' : 'bad', `Overloaded scorers refuse ${percent(refusing)} of Score calls`];
  }

  const failing = (source === 'decisions' ? rejected : failedCalls(span)) / Math.max(1, calls);
  return [failing >= FAILING, 'bad', `${percent(failing)} of Score calls fail`];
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
  const { merged_findings: findings, now, peers } = overview;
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
  const invalid = place().view === 'engine' || now.rejected < INVALID_MIN ? 0 : Math.min(1, now.rejected / Math.max(1, now.requests));
  const isServed = (/** @type {string} */ model) => enginesOf(overview, model).up > 0;
  const unserved = [...new Set(overview.engines.flatMap((it) => (/^(up|indexed|draining)$/.test(it.state) ? [] : it.models)))].filter((it) => !isServed(it));
  const engineCount = `${count(up)} of ${counted(all, 'engine')}`;
  const someEngines = overview.has_pool ? `${engineCount} up` : `The index follows ${engineCount}`;
  // Causes come before their symptoms, as among the findings.
  /** @type {Check[]} */
  const checks = [
    ...storeChecks(overview),
    ...clusterChecks(overview),
    [all === 0 && peers.length === 0 && !overview.awaits_candidates, overview.has_pool ? 'bad' : 'warn', `No engine is ${overview.has_pool || overview.index ? verb : 'known here'}`],
    [up < all, up ? 'warn' : 'bad', `${someEngines}${drained ? `, and ${count(drained)} more draining` : ''}`],
    [up && unserved.length, 'bad', `No engine of ${some(unserved)} is ${verb}`],
    [peersAway.length, all || peersUp ? 'warn' : 'bad', `${peersUp} of ${counted(peers.length, 'peer')} up: ${some(peersAway)}`],
    [incomplete.length, 'warn', `Matches may be missing at ${some(incomplete)}`],
    [overview.has_pool && missing, 'warn', `The index lacks ${count(missing)} of ${counted(all, 'engine')}`],
    ...overloadChecks(overview),
    scoreCheck(overview),
    [failing >= FAILING, 'bad', `${percent(failing)} of requests fail`],
    [invalid > INVALID, 'warn', `${percent(invalid)} of requests are rejected as invalid (4xx)`],
  ];
  const troubles = checks.filter(([holds]) => holds);
  const errors = findings.filter((finding) => finding.level === 'error');
  const isBad = errors.length > 0 || troubles.some(([, tone]) => tone === 'bad');
  const tone = isBad ? 'bad' : troubles.length || findings.length ? 'warn' : 'good';
  const withoutEngines = overview.awaits_candidates ? 'Ready for the first Pick call' : `${counted(peersUp, 'peer')} up`;
  const working = all ? `${all === 1 ? 'The engine is' : `All ${count(all)} engines are`} ${verb}` : withoutEngines;
  const fine = drained && all ? `${counted(all, 'engine')} ${verb}, ${count(drained)} draining` : working;
  const said = troubles.length ? troubles.map(([, , text]) => text) : [findings.length ? `Trouble with ${some([findings[0].subject])}` : fine];
  const calm = overview.has_pool ? 'Nothing is wrong.' : 'No findings. Only a gateway or picker can say whether the engines work, and none reports to this process.';
  const aside = failing >= FAILING && overview.index ? link('#requests?status=failed', 'See the requests') : !troubles.length && (findings.length ? `${fine}.` : calm);
  showVerdict(tone, said.join('. '), aside);
  const shown = Math.max(SHOWN, findings.indexOf(errors[0]) + 1);
  redraw(find('#findings'), ...findings.slice(0, shown).map(article));
  find('#more').hidden = findings.length <= shown;
  redraw(find('#more summary'), counted(findings.length - shown, 'more finding'));
  redraw(find('#more div'), ...findings.slice(shown, 200).map(article));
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

/** @param {Finding} finding */
export function article({ level, kind, subject, seen, expected, advice }) {
  const names = subject.replace(/(^|, )(endpoint |default\/)/g, '$1');
  return box('article', '',
    box('span', `state ${level === 'error' ? 'bad' : 'warn'}`, level),
    box('div', '',
      box('h3', '', plain(seen, 700)),
      box('p', '', plain(names, 500), box('span', 'faint', ` · ${kind ? `${plain(kind, 100)} · ` : ''}expected: ${plain(expected, 500)}`)),
      box('p', '', box('span', 'faint', 'Fix: '), plain(advice, 1_000))));
}
