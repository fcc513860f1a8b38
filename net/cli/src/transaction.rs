//! `millrace transaction`: list, describe, abort transactions.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use millrace_net::ErrorCode;
use millrace_net::messages::describe_transactions::{
    DescribeTransactionsRequest, TransactionState,
};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::list_transactions::ListTransactionsRequest;
use serde_json::{Value, json};

use super::Common;
use super::cluster::Cluster;
use super::error::{CliError, Failures, check};
use super::output;
use millrace_text::format_timestamp;

/// What can be done with transactions.
#[derive(Debug, Subcommand)]
pub enum Transaction {
    /// Lists transactional ids with their producers and the state of their transactions.
    List(List),
    /// Shows since when transactions are open, and which partitions they write to.
    Describe(Named),
    /// Aborts open transactions. Their producers are fenced: they have to begin anew.
    Abort(Named),
}

/// See [`Transaction::List`].
#[derive(Debug, Args)]
pub struct List {
    /// Only those with a transaction that is not ended everywhere.
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    common: Common,
}

/// Transactions by transactional id.
#[derive(Debug, Args)]
pub struct Named {
    /// The transactional ids.
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    common: Common,
}

/// The states of a transaction that is not ended everywhere.
const OPEN: [&str; 3] = ["Ongoing", "PrepareCommit", "PrepareAbort"];
/// How often an abort is asked for until the transaction has ended, and the pause between, ms.
const TRIES_MAX: u32 = 100;
const PAUSE_MS: u64 = 50;

impl Transaction {
    /// Does it.
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::List(list) => list.run(),
            Self::Describe(named) => describe(&named),
            Self::Abort(named) => abort(&named),
        }
    }
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let states = if self.open { OPEN.map(str::to_owned).to_vec() } else { Vec::new() };
        let rows =
            listed(&mut cluster, states)?.into_iter().map(|(id, (node, state, producer))| {
                vec![json!(id), json!(state), json!(producer), json!(node)]
            });
        let names = ["transactional id", "state", "producer id", "coordinator"];
        self.common.output().rows(&names, rows.collect(), "no transactions")
    }
}

/// Transactional ids, each with its coordinator, its state and its producer.
fn listed(
    cluster: &mut Cluster,
    state_filters: Vec<String>,
) -> Result<BTreeMap<String, (i32, String, i64)>, CliError> {
    cluster.metadata(Some(&[]))?;
    let nodes: Vec<i32> = cluster.brokers().keys().copied().collect();
    let request = ListTransactionsRequest { state_filters, ..ListTransactionsRequest::default() };
    let mut found = BTreeMap::new();
    // Each broker knows those that it coordinates.
    for node in nodes {
        let response = cluster.node(node)?.call(&request)?;
        check(format_args!("transactions of broker {node}"), response.error_code, None)?;
        for it in response.transaction_states {
            found.insert(it.transactional_id, (node, it.transaction_state, it.producer_id));
        }
    }
    Ok(found)
}

/// What a transaction's coordinator says of it.
fn described(cluster: &mut Cluster, name: &str) -> Result<(i32, TransactionState), CliError> {
    let missing = || {
        CliError::refused(format!("transactional id '{name}' does not exist"))
            .hint("see `millrace transaction list`")
    };
    let (node, ..) = listed(cluster, Vec::new())?.remove(name).ok_or_else(missing)?;
    let request = DescribeTransactionsRequest { transactional_ids: vec![name.to_owned()] };
    let response = cluster.node(node)?.call(&request)?;
    let state = response.transaction_states.into_iter().next().ok_or_else(missing)?;
    check(format_args!("transactional id {name}"), state.error_code, None)?;
    Ok((node, state))
}

fn describe(named: &Named) -> Result<(), CliError> {
    let mut cluster = named.common.connect()?;
    let mut failures = Failures::default();
    let mut values = Vec::new();
    for name in &named.names {
        match described(&mut cluster, name) {
            Ok((node, state)) if named.common.output().is_json() => {
                values.push(state_json(node, &state));
            }
            Ok((node, state)) => print(node, &state)?,
            Err(error) => failures.keep(error)?,
        }
    }
    if named.common.output().is_json() {
        output::json(&Value::Array(values))?;
    }
    failures.end()
}

fn print(node: i32, it: &TransactionState) -> Result<(), CliError> {
    let (id, state) = (&it.transactional_id, &it.transaction_state);
    let since = if it.transaction_start_time_ms >= 0 {
        format!("  since {}", format_timestamp(it.transaction_start_time_ms))
    } else {
        String::new()
    };
    output::line(&format!(
        "transaction {id}  {state}{since}  producer {} epoch {}  time-out {} ms  coordinator {node}",
        it.producer_id, it.producer_epoch, it.transaction_timeout_ms
    ))?;
    let rows = it.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|index| vec![json!(topic.topic), json!(index)])
    });
    let rows: Vec<Vec<Value>> = rows.collect();
    if rows.is_empty() {
        Ok(())
    } else {
        output::line(&output::table(&["topic", "partition"], &rows))
    }
}

fn state_json(node: i32, it: &TransactionState) -> Value {
    let partitions = it.topics.iter().flat_map(|topic| {
        let place = |index: &i32| json!({ "topic": topic.topic, "partition": index });
        topic.partitions.iter().map(place)
    });
    json!({
        "transactional_id": it.transactional_id,
        "state": it.transaction_state,
        "start_ms": it.transaction_start_time_ms,
        "timeout_ms": it.transaction_timeout_ms,
        "producer_id": it.producer_id,
        "producer_epoch": it.producer_epoch,
        "coordinator": node,
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

fn abort(named: &Named) -> Result<(), CliError> {
    let mut cluster = named.common.connect()?;
    let mut failures = Failures::default();
    for name in &named.names {
        match abort_one(&mut cluster, name) {
            Ok(text) => output::line(&text)?,
            Err(error) => failures.keep(error)?,
        }
    }
    failures.end()
}

/// Begins a producer of the same id: its coordinator aborts what the one before has open.
fn abort_one(cluster: &mut Cluster, name: &str) -> Result<String, CliError> {
    let (node, state) = described(cluster, name)?;
    if state.transaction_state != OPEN[0] {
        let (name, state) = (&state.transactional_id, &state.transaction_state);
        return Err(CliError::refused(format!("transaction {name} is not open: it is {state}")));
    }
    let request = InitProducerIdRequest {
        transactional_id: Some(name.to_owned()),
        transaction_timeout_ms: state.transaction_timeout_ms,
        producer_id: -1,
        producer_epoch: -1,
    };
    for _ in 0..TRIES_MAX {
        let response = cluster.node(node)?.call(&request)?;
        if response.error_code != ErrorCode::ConcurrentTransactions.code() {
            check(format_args!("transaction {name}"), response.error_code, None)?;
            return Ok(format!("transaction {name} aborted"));
        }
        std::thread::sleep(std::time::Duration::from_millis(PAUSE_MS));
    }
    Err(CliError::refused(format!("transaction {name} does not end"))
        .hint("a partition of it may be offline; see the broker's log"))
}
