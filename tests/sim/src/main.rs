//! `millrace-sim`: runs seeds until one finds a violation.
//!
//! ```text
//! cargo run -p millrace-sim --profile sim -- --seeds 1000 --start 0     run seeds 0 to 999
//! cargo run -p millrace-sim --profile sim -- --time 600                 run new seeds for ten minutes
//!   --broker        one broker with all kinds of clients (the default)
//!   --log           a single partition log, without the broker
//!   --cluster       three to five brokers and a controller
//!   --quorum        three to five nodes that elect their controller
//!   --moves         the other modes with moves between two log directories
//!   --share         a cluster with the workers of a share group
//!   --tier          one or three nodes with tiered storage and a faulty object store
//!   --mirror        one or three nodes that mirror another cluster and are promoted
//!   --disaster      tiering, a mirror, transactions and groups under an operator's repairs
//!   --balance       three nodes grow to five and lose one, with faults during the balancer's moves
//!   --zones         nodes in three racks lose a whole rack, and then a node or a disk
//!   --service       faults on all nodes at once, and backlogs on thin links
//!   --retention     a foreign file, a small disk or a wrong clock on one node
//!   --slow          a node that stutters or freezes, and healthy clusters that look alike
//!   --compare       slow nodes and second faults, with and without their detection
//!   --handovers     changes of leader under a load with acks=1
//!   --space         random settings, copies and repairs on disks that hold more than their size
//!   --boundaries    boundary values in every field of every request, and restarts
//!   --bad-source    boundary values in the responses of a mirror's source
//!   --bad-store     boundary values in the objects of a store
//!   --power         short runs with plain clients and power losses
//!   --transactions  short runs with transactions, groups and compaction
//!   --compressed    run only the seeds that compress segments
//!   --tell          print every event
//!   --all           continue after a seed that finds a violation
//!   --plant P       plant the bug named P, to see which checker finds it
//! ```

#![forbid(unsafe_code)]

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use millrace_sim::cluster::Parameters;
use millrace_sim::outcome::Outcome;
use millrace_sim::plan::{Plan, Plant};
use millrace_sim::{cluster, compression, log_run, run};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// One seed in this many runs twice, to check that its trace is the same.
const TWICE_EVERY: u64 = 32;

/// The seed being played, for the message of a panic.
static SEED: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Debug, Default)]
struct Options {
    seeds: Option<u64>,
    start: Option<u64>,
    seconds: Option<u64>,
    kind: Kind,
    is_traced: bool,
    keeps_going: bool,
    requires_compression: bool,
    plant: Plant,
    cluster_plant: cluster::Plant,
}

/// The kind of simulation.
#[derive(Clone, Copy, Debug, Default)]
enum Kind {
    #[default]
    Broker,
    Log,
    Cluster,
    Quorum,
    Moves,
    Tier,
    Mirror,
    Disaster,
    Balance,
    Zones,
    Service,
    Retention,
    Slow,
    Compare,
    Handovers,
    Space,
    Boundaries,
    BadSource,
    BadStore,
    Power,
    Share,
    Transactions,
}

fn main() -> ExitCode {
    let options = match options(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };

    let kind = options.kind();
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        default_hook(info);
        print_replay(SEED.load(Ordering::Relaxed), kind);
        std::process::exit(1);
    }));

    match play_all(&options) {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn options(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options::default();
    while let Some(arg) = args.next() {
        if arg == "--plant" {
            let name = args.next().unwrap_or_default();
            let plant = Plant::ALL.iter().find(|plant| format!("{plant:?}") == name);
            let of_cluster = cluster::Plant::ALL.iter().find(|plant| format!("{plant:?}") == name);
            if plant.is_none() && of_cluster.is_none() {
                return Err(format!(
                    "{name:?} is none of {:?}, nor with --cluster of {:?}",
                    Plant::ALL,
                    cluster::Plant::ALL
                ));
            }

            options.plant = plant.copied().unwrap_or_default();
            options.cluster_plant = of_cluster.copied().unwrap_or_default();
            continue;
        }

        let mut number = || -> Result<u64, String> {
            let text = args.next().ok_or_else(|| format!("{arg} wants a number"))?;
            text.parse().map_err(|error| format!("{arg} {text}: {error}"))
        };
        match arg.as_str() {
            "--seeds" => options.seeds = Some(number()?),
            "--start" => options.start = Some(number()?),
            "--time" => options.seconds = Some(number()?),
            "--broker" => options.kind = Kind::Broker,
            "--log" => options.kind = Kind::Log,
            "--cluster" => options.kind = Kind::Cluster,
            "--moves" => options.kind = Kind::Moves,
            "--quorum" => options.kind = Kind::Quorum,
            "--share" => options.kind = Kind::Share,
            "--tier" => options.kind = Kind::Tier,
            "--mirror" => options.kind = Kind::Mirror,
            "--disaster" => options.kind = Kind::Disaster,
            "--balance" => options.kind = Kind::Balance,
            "--zones" => options.kind = Kind::Zones,
            "--service" => options.kind = Kind::Service,
            "--retention" => options.kind = Kind::Retention,
            "--slow" => options.kind = Kind::Slow,
            "--compare" => options.kind = Kind::Compare,
            "--handovers" => options.kind = Kind::Handovers,
            "--space" => options.kind = Kind::Space,
            "--boundaries" => options.kind = Kind::Boundaries,
            "--bad-source" => options.kind = Kind::BadSource,
            "--bad-store" => options.kind = Kind::BadStore,
            "--power" => options.kind = Kind::Power,
            "--transactions" => options.kind = Kind::Transactions,
            "--compressed" => options.requires_compression = true,
            "--tell" => options.is_traced = true,
            "--all" => options.keeps_going = true,
            other => {
                let flags = "--seeds --start --time --broker --log --cluster --quorum --power \
                             --share --transactions --moves --tier --mirror --boundaries \
                             --disaster --balance --zones --bad-source --bad-store --service \
                             --retention --slow --compare --handovers \
                             --space --compressed --tell --all --plant";
                return Err(format!("{other} is none of {flags}"));
            }
        }
    }
    Ok(options)
}

impl Options {
    /// Returns the argument that selects the kind of simulation, with a leading space.
    const fn kind(&self) -> &'static str {
        match self.kind {
            Kind::Log => " --log",
            Kind::Cluster => " --cluster",
            Kind::Moves => " --moves",
            Kind::Quorum => " --quorum",
            Kind::Share => " --share",
            Kind::Tier => " --tier",
            Kind::Mirror => " --mirror",
            Kind::Disaster => " --disaster",
            Kind::Balance => " --balance",
            Kind::Zones => " --zones",
            Kind::Service => " --service",
            Kind::Retention => " --retention",
            Kind::Slow => " --slow",
            Kind::Compare => " --compare",
            Kind::Handovers => " --handovers",
            Kind::Space => " --space",
            Kind::Boundaries => " --boundaries",
            Kind::BadSource => " --bad-source",
            Kind::BadStore => " --bad-store",
            Kind::Power => " --power",
            Kind::Transactions => " --transactions",
            Kind::Broker => "",
        }
    }
}

fn print_replay(seed: u64, kind: &str) {
    println!(
        "replay: cargo run -p millrace-sim --profile sim -- --seeds 1 --start {seed}{kind} --tell"
    );
}

/// Runs the seeds, and returns how many found a violation.
fn play_all(options: &Options) -> u64 {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    // Without `--start` and `--seeds`, the clock's low 63 bits give seeds that have not run yet.
    let fresh = u64::try_from(clock & u128::from(u64::MAX >> 1)).unwrap_or_default();
    let first = options.start.unwrap_or(if options.seeds.is_some() { 0 } else { fresh });
    let count = options.seeds.unwrap_or(u64::MAX);
    let time_limit = options.seconds.map_or(Duration::MAX, Duration::from_secs);

    let begin = Instant::now();
    let mut done = 0;
    let mut failed = 0;
    let mut acked = 0;
    let mut turns = 0;
    let mut compressing_seeds = 0;
    let mut segments = compression::Counts::default();
    let mut last_progress = Instant::now();
    let mut seeds = (0..u64::MAX)
        .map(|index| first.wrapping_add(index))
        .filter(|seed| !options.requires_compression || compression::is_enabled(*seed));

    while done < count && begin.elapsed() < time_limit && (failed == 0 || options.keeps_going) {
        let seed = seeds.next().expect("no run exhausts the seeds");
        SEED.store(seed, Ordering::Relaxed);
        let mut outcome = play(options, seed);

        let plays_twice =
            !options.is_traced && outcome.violation.is_none() && done % TWICE_EVERY == 0;
        if plays_twice && play(options, seed).trace != outcome.trace {
            outcome.violation = Some("the same seed gave another trace".to_owned());
        }
        if let Some(violation) = outcome.violation {
            println!("\nseed {seed}: {violation}");
            print_replay(seed, options.kind());
            failed += 1;
        }

        done += 1;
        acked += outcome.acked_count + outcome.transaction_count;
        turns += outcome.turns;
        compressing_seeds += u64::from(outcome.compression.compressed > 0);
        segments += outcome.compression;
        if last_progress.elapsed() > Duration::from_secs(5) {
            last_progress = Instant::now();
            progress(done, acked, turns, begin);
        }
    }

    if compressing_seeds > 0 {
        println!("segments were compressed in {compressing_seeds} runs: {segments:?}");
    }
    progress(done, acked, turns, begin);
    failed
}

fn play(options: &Options, seed: u64) -> Outcome {
    let mut print = |line: &str| println!("{line}");
    let report: Option<&mut dyn FnMut(&str)> =
        if options.is_traced { Some(&mut print) } else { None };
    let plant = options.plant;
    match options.kind {
        Kind::Moves => millrace_sim::moves::play(seed, report),
        Kind::Tier => cluster::tier::play(seed, report),
        Kind::Mirror => cluster::mirror::play(seed, report),
        Kind::Disaster => cluster::disaster::play(seed, options.cluster_plant, report).0,
        Kind::Balance => cluster::balance::play(seed, report),
        Kind::Zones => cluster::balance::zones::play(seed, report),
        Kind::Service => cluster::service::play(seed, options.cluster_plant, report),
        Kind::Retention => cluster::service::retention::play(seed, report),
        Kind::Slow => cluster::service::slow_nodes::play(seed, report),
        Kind::Compare => cluster::service::slow_nodes::comparison::play(seed, report),
        Kind::Handovers => cluster::service::slow_nodes::handovers::play(seed, report),
        Kind::Space => cluster::service::space::play(seed, report),
        Kind::Boundaries => cluster::boundaries::play(seed, options.cluster_plant, report).0,
        Kind::BadSource => cluster::mirror::boundaries::play(seed, report),
        Kind::BadStore => cluster::tier::boundaries::play(seed, report),
        Kind::Log => log_run::run_seed(seed, plant, report),
        Kind::Cluster => cluster::play(Parameters::of_brokers(seed, options.cluster_plant), report),
        Kind::Quorum => cluster::play(Parameters::of_quorum(seed, options.cluster_plant), report),
        Kind::Share => cluster::play(Parameters::of_share_group(seed), report),
        Kind::Broker => run::run_traced(Plan { plant, ..Plan::of_seed(seed) }, report),
        Kind::Transactions => {
            run::run_traced(Plan { plant, ..Plan::of_transactions(seed) }, report)
        }
        Kind::Power => run::run_traced(Plan { plant, ..Plan::of_power_losses(seed) }, report),
    }
}

fn progress(done: u64, acked: u64, turns: u64, begin: Instant) {
    let ms = begin.elapsed().as_millis().max(1);
    let rate = u128::from(done) * 1000 / ms;
    println!(
        "{done} seeds, {rate} a second, {acked} records and commits acknowledged, {turns} turns"
    );
    // The run continues even if its output is closed.
    let _ = std::io::stdout().flush();
}
