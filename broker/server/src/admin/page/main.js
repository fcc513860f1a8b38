// Navigation, polling, and the warnings above every view.

const VIEWS = new Map(Object.entries({ ...CLUSTER_VIEWS, ...OPERATION_VIEWS, local: localView }));
const TABS = {
  overview: 'Overview', topics: 'Topics', partitions: 'Partitions', groups: 'Groups', moves: 'Moves', mirrors: 'Mirrors',
  events: 'Events', settings: 'Settings', checks: 'Checks', local: 'This node',
};
let widgets = [], latestCluster, latestTime, isPolling = false;

const updateView = () => Promise.all(widgets.map(it => it.update?.(latestCluster)));

function navigate() {
  const [wanted, query] = location.hash.slice(1).split('?'), name = VIEWS.has(wanted) ? wanted : 'overview';
  const [title, ...parts] = VIEWS.get(name)(Object.fromEntries(new URLSearchParams(query)));
  const current = [name, name + 's', name === 'problem' ? 'checks' : 'overview'].find(it => it in TABS);
  patch(byId('tabs'), Object.entries(TABS).map(([tab, text]) => html('a', { href: '#' + tab, 'aria-current': tab === current && 'page' }, text)));
  widgets = parts;
  byId('view').replaceChildren(title && html('h1', {}, title), ...parts);
  scrollTo(0, 0);
  if (latestCluster) updateView();
}

function showProblems(problems) {
  const [critical, warnings] = ['error', 'warning'].map(severity => problems.filter(problem => problem.severity === severity));
  const [style, state] = critical.length ? ['fault', 'Critical'] : warnings.length ? ['warning', 'Warning'] : ['good', 'Healthy'];
  const line = problem => html('li', {}, html('bdi', {}, problem.message), ' ', 'id' in problem && problemLink(problem));
  const box = (style, lines) => lines.length > 0 && html('ul', { class: style }, lines.map(line));
  patch(byId('problems'), box('fault', critical), box('warning', warnings));
  patch(byId('health'), badge(style, state));
  document.title = `${state} · Millrace`;
}

async function poll() {
  // A hidden page does not poll, so its title must not claim a state.
  if (document.hidden) document.title = 'Millrace';
  if (document.hidden || isPolling) return;
  isPolling = true;
  try {
    [latestCluster, latestTime] = [await get('cluster'), Date.now()];
    record(clusterPoints, latestCluster);
    showProblems(latestCluster.problems);
    patch(byId('about'), `Cluster ${latestCluster.cluster_id}, seen from node ${latestCluster.node}`);
    await updateView();
    byId('view').className = '';
  } catch (error) {
    const age = latestTime ? ` The figures below are from ${clock(latestTime)}${zone(latestTime)}.` : '';
    showProblems([{ severity: 'error', message: `The node that serves this page did not respond (${error.message}). Try another node.${age}` }]);
    byId('view').className = 'stale';
  }
  isPolling = false;
}

addEventListener('hashchange', navigate);
document.addEventListener('visibilitychange', poll);
navigate();
poll();
setInterval(poll, POLL_MS);
