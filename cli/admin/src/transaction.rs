//! `millrace transaction` lists, describes and aborts transactions.

pub(crate) mod producers;

use std::collections::BTreeMap;
use std::iter;
use std::time::Duration;

use clap::{Args, Subcommand};
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::outage::retry_while;
use millrace_cli_base::selector::{SELECTOR, Selector};
use millrace_cli_base::{examples, output};
use millrace_net::ErrorCode;
use millrace_net::messages::describe_transactions::{
    DescribeTransactionsRequest, TransactionState,
};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::list_transactions::ListTransactionsRequest;
use millrace_text::format_timestamp;
use serde_json::{Value, json};

#[derive(Debug, Subcommand)]
pub enum Transaction {
    /// List transactional ids with their producer ids and transaction states.
    #[command(after_help = examples!["transaction list --open"])]
    List(List),
    /// Show the state, start time and partitions of transactions.
    #[command(after_help = examples!["transaction describe payments-1"])]
    Describe(Selection),
    /// Abort open transactions. Their producers are fenced and must be restarted.
    #[command(after_help = examples!["transaction abort payments-1"])]
    Abort(Selection),
    /// List the idempotent and transactional producers that partitions track.
    #[command(after_help = examples!["transaction producers orders:0"])]
    Producers {
        /// The topics or partitions.
        #[arg(required = true, value_name = SELECTOR)]
        partitions: Vec<Selector>,
        #[command(flatten)]
        common: Common,
    },
    /// Abort a transaction that is open in a partition but at no coordinator. `millrace doctor` finds these.
    #[command(after_help = examples!["transaction abort-hanging orders:0 --start-offset 4711"])]
    AbortHanging {
        /// The partition.
        #[arg(value_name = "TOPIC:P")]
        partition: Selector,
        /// The offset of the transaction's first record.
        #[arg(long, value_name = "OFFSET")]
        start_offset: i64,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
pub struct List {
    /// List only transactions that are ongoing or still completing.
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Selection {
    /// The transactional ids.
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    common: Common,
}

const ONGOING: &str = "Ongoing";
/// A transaction in one of these states is not yet complete on all partitions.
const OPEN: [&str; 3] = [ONGOING, "PrepareCommit", "PrepareAbort"];
/// An abort is repeated this many times, with this pause, until the transaction has ended.
const RETRIES: usize = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl Transaction {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::List(list) => list.run(),
            Self::Describe(selection) => describe(&selection),
            Self::Abort(selection) => abort(&selection),
            Self::Producers { partitions, common } => producers::show(&common, &partitions),
            Self::AbortHanging { partition, start_offset, common } => {
                producers::abort_hanging(&common, partition, start_offset)
            }
        }
    }
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let states = if self.open { OPEN.map(str::to_owned).to_vec() } else { Vec::new() };
        let rows = list_transactions(&mut cluster, states)?.into_iter().map(|(id, listing)| {
            vec![
                json!(id),
                json!(listing.state),
                json!(listing.producer_id),
                json!(listing.coordinator),
            ]
        });
        let names = ["transactional id", "state", "producer id", "coordinator"];
        self.common.output().rows(&names, rows.collect(), "no transactions")
    }
}

/// An entry of a ListTransactions response.
struct Listing {
    coordinator: i32,
    state: String,
    producer_id: i64,
}

/// Returns the transactions of all coordinators by transactional id.
fn list_transactions(
    cluster: &mut Cluster,
    state_filters: Vec<String>,
) -> Result<BTreeMap<String, Listing>, CliError> {
    let request = ListTransactionsRequest { state_filters, ..ListTransactionsRequest::default() };
    let mut transactions = BTreeMap::new();
    // Each broker lists only the transactions that it coordinates.
    for node in cluster.running()? {
        let response = cluster.node(node)?.call(&request)?;
        check(format_args!("transactions of broker {node}"), response.error_code, None)?;
        for transaction in response.transaction_states {
            let listing = Listing {
                coordinator: node,
                state: transaction.transaction_state,
                producer_id: transaction.producer_id,
            };
            transactions.insert(transaction.transactional_id, listing);
        }
    }
    Ok(transactions)
}

/// Returns a transaction's coordinator and the state that it reports.
fn describe_transaction(
    cluster: &mut Cluster,
    name: &str,
) -> Result<(i32, TransactionState), CliError> {
    let missing = || {
        CliError::refused(format!("transactional id '{name}' does not exist"))
            .hint("see `millrace transaction list`")
    };
    let node =
        list_transactions(cluster, Vec::new())?.remove(name).ok_or_else(missing)?.coordinator;

    let request = DescribeTransactionsRequest { transactional_ids: vec![name.to_owned()] };
    let response = cluster.node(node)?.call(&request)?;
    let state = response.transaction_states.into_iter().next().ok_or_else(missing)?;
    check(format_args!("transactional id {name}"), state.error_code, None)?;
    Ok((node, state))
}

fn describe(selection: &Selection) -> Result<(), CliError> {
    let mut cluster = selection.common.connect()?;
    let mut failures = Failures::default();
    let mut values = Vec::new();
    for name in &selection.names {
        match describe_transaction(&mut cluster, name) {
            Ok((node, state)) if selection.common.output().is_json() => {
                values.push(state_json(node, &state));
            }
            Ok((node, state)) => print(node, &state)?,
            Err(error) => failures.record(error)?,
        }
    }

    if selection.common.output().is_json() {
        output::json(&Value::Array(values))?;
    }
    failures.into_result()
}

fn print(node: i32, transaction: &TransactionState) -> Result<(), CliError> {
    let id = &transaction.transactional_id;
    let state = &transaction.transaction_state;
    let since = if transaction.transaction_start_time_ms >= 0 {
        format!("  since {}", format_timestamp(transaction.transaction_start_time_ms))
    } else {
        String::new()
    };
    output::line(&format!(
        "transaction {id}  {state}{since}  producer {} epoch {}  timeout {} ms  coordinator \
         {node}",
        transaction.producer_id, transaction.producer_epoch, transaction.transaction_timeout_ms
    ))?;

    let rows = transaction.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|index| vec![json!(topic.topic), json!(index)])
    });
    let rows: Vec<Vec<Value>> = rows.collect();
    if rows.is_empty() {
        Ok(())
    } else {
        output::line(&output::table(&["topic", "partition"], &rows))
    }
}

fn state_json(node: i32, transaction: &TransactionState) -> Value {
    let partitions = transaction.topics.iter().flat_map(|topic| {
        let partition_json = |index: &i32| json!({ "topic": topic.topic, "partition": index });
        topic.partitions.iter().map(partition_json)
    });
    json!({
        "transactional_id": transaction.transactional_id,
        "state": transaction.transaction_state,
        "start_ms": transaction.transaction_start_time_ms,
        "timeout_ms": transaction.transaction_timeout_ms,
        "producer_id": transaction.producer_id,
        "producer_epoch": transaction.producer_epoch,
        "coordinator": node,
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

fn abort(selection: &Selection) -> Result<(), CliError> {
    let mut cluster = selection.common.connect()?;
    let mut failures = Failures::default();
    let mut aborted = Vec::new();
    for name in &selection.names {
        match abort_one(&mut cluster, name) {
            Ok(text) => {
                selection.common.output().note(&text)?;
                aborted.push(name);
            }
            Err(error) => failures.record(error)?,
        }
    }

    if selection.common.json {
        output::json(&json!({ "aborted": aborted }))?;
    }
    failures.into_result()
}

/// Initializes a new producer with the same transactional id, which makes the coordinator abort the
/// open transaction. Returns the confirmation to print.
fn abort_one(cluster: &mut Cluster, name: &str) -> Result<String, CliError> {
    let (node, state) = describe_transaction(cluster, name)?;
    if state.transaction_state != ONGOING {
        let name = &state.transactional_id;
        let state = &state.transaction_state;
        return Err(CliError::refused(format!("transaction {name} is not open: it is {state}")));
    }

    for topic in &state.topics {
        output::warn(&format!(
            "transaction {name} loses its records in topic {}, partitions {:?}",
            topic.topic, topic.partitions
        ));
    }

    let request = InitProducerIdRequest {
        transactional_id: Some(name.to_owned()),
        transaction_timeout_ms: state.transaction_timeout_ms,
        producer_id: -1,
        producer_epoch: -1,
    };
    // The coordinator returns CONCURRENT_TRANSACTIONS until the abort is complete.
    let concurrent = ErrorCode::ConcurrentTransactions.code();
    let attempt = || Ok(cluster.node(node)?.call(&request)?.error_code);
    let pauses = iter::repeat_n(RETRY_PAUSE, RETRIES);
    let code =
        retry_while(pauses, attempt, |result| matches!(result, Ok(code) if *code == concurrent))?;
    if code == concurrent {
        return Err(CliError::refused(format!(
            "transaction {name} did not finish aborting in time"
        ))
        .hint("one of its partitions may be offline; see the broker's log"));
    }

    check(format_args!("transaction {name}"), code, None)?;
    Ok(format!("transaction {name} aborted"))
}
