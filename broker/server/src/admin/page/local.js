// The view of the node that serves the page.

const STAGES = { queue: 'Queue', append: 'Append', sync: 'fsync', replicate: 'Replication wait', park: 'Fetch wait', send: 'Send' };

// Parses the Prometheus text format into a map from series (name and labels) to value.
function parseMetrics(text) {
  const samples = text.split('\n').filter(line => line && line[0] !== '#');
  const parse = value => value === '+Inf' ? Infinity : Number(value);
  return new Map(samples.map(line => [line.slice(0, line.lastIndexOf(' ')), parse(line.slice(line.lastIndexOf(' ') + 1))]));
}

function localView() {
  let now, before, findings;
  const rate = read => before ? Math.max(0, (read(now) ?? NaN) - read(before)) / (now.time - before.time) * 1000 : null;
  const metricRate = series => rate(sample => sample.metrics.get(series));
  const shardRate = (title, key, format) => column(title, row => format(rate(sample => sample.shards[row.shard]?.[key])));
  const micros = (title, key) => field(title, key, us => duration(us / 1e6));
  const percentile = rank => column('p' + rank, stage => {
    const seconds = now.metrics.get(`millrace_stage_percentile_seconds{stage="${stage}",percentile="${rank}"}`);
    return seconds === Infinity ? '> 1 min' : duration(seconds);
  });
  const sampled = group('two',
    card('Latency by request stage', () => table([
      textColumn('Stage', stage => STAGES[stage]),
      column('Count/s', stage => number(metricRate(`millrace_stage_seconds_count{stage="${stage}"}`))),
      percentile(50), percentile(99),
    ], Object.keys(STAGES))),
    card('Disk and page cache', () => table([textColumn('Figure', row => row[0]), column('Value', row => row[1])], [
      ...now.storage.log_dirs.map(dir => [styled('name', 'Free in ' + dir.path), space(dir)]),
      ['Disk writes by the broker', speed(rate(it => it.storage.written_bytes))],
      ['Disk reads (page cache misses)', speed(rate(it => it.storage.read_bytes))],
      ['Page cache of the host', bytes(now.storage.cached_bytes)],
      ['Dirty pages', bytes(now.storage.dirty_bytes)],
      ['Pages under writeback', bytes(now.storage.writeback_bytes)],
    ])));
  const shardCard = card('Shards', () => table([
    textColumn('Shard', row => row.shard), field('Connections', 'connections', number), field('Replicas', 'partitions', number),
    column('CPU', row => known(share => decimal(share * 100, 0) + '%')(row.cpu_ratio)), column('Logs', row => bytes(row.log_bytes)),
    shardRate('Requests/s', 'requests', number), shardRate('In', 'bytes_in', speed), shardRate('Out, with replication', 'bytes_out', speed),
  ], now.shards, 'No shard has started yet.'));
  const top = tiles(async () => {
    const [metrics, shards, storage] = await Promise.all([get('metrics'), get('shards'), get('storage')]);
    [before, now] = [now, { metrics: parseMetrics(metrics), shards, storage, time: performance.now() }];
    await Promise.all([sampled.update(), shardCard.update()]);
    return [
      ['Uptime', duration(Math.max(0, Date.now() / 1000 - now.metrics.get('process_start_time_seconds')))],
      ['I/O backend', metrics.match(/^millrace_build_info.*io_backend="(\w+)"/m)?.[1] ?? UNKNOWN],
      ['Requests/s', number(metricRate('millrace_requests_total'))],
      ['Records in/s', number(metricRate('millrace_records_in_total'))],
      ['CPU (of one core)', known(share => decimal(share * 100, 1) + '%')(metricRate('process_cpu_seconds_total'))],
      ['Memory (RSS)', bytes(now.metrics.get('process_resident_memory_bytes'))],
      ['Connections', number(now.metrics.get('millrace_connections'))],
    ];
  });
  return ['', styled('soft', 'The figures on this tab are only those of the node that serves this page. All other tabs show the whole cluster.'),
    top, html('div', {}, sampled), html('div', {}, shardCard),
    card('Slowest requests', async () => table([
      words('API', 'api'), words('Client id', 'client_id'), words('Connection', 'connection'),
      micros('Total', 'total_us'), micros('Queue', 'queue_us'), micros('Processing', 'work_us'),
    ], (await get('slowest')).slice(0, 10), 'No request was slow.'),
    styled('soft', 'Last two minutes, without long polls, rebalances and throttling')),
    card('Host tuning checks', async () => table([
      textColumn('Check', row => styled(row.grade, row.name)), words('Current', 'found'), words('Recommended', 'wanted'), words('Reason', 'why'),
    ], findings ??= await get('host'), 'No problems were found.'))];
}
