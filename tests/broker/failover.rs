//! The verdict that a cluster survives the loss of any one node, against what then happens.

mod faults;
mod site;

use millrace_replication::random::Random;

use self::faults::{Fault, HARMFUL_KINDS};
use self::site::{NODES, Site};
use crate::support::{admin_get, concurrently, env_or, wait_for_value, wait_until};

/// The number of clusters that run at a time. They mostly wait for timeouts.
const LANES: u64 = 3;

/// `FAILOVER_SEEDS` and `FAILOVER_FIRST_SEED` select other seeds. The default ones begin with each
/// kind of harmful fault once, and twice without one.
#[test]
fn doctor_never_promises_a_failover_that_fails() {
    let first = env_or("FAILOVER_FIRST_SEED", 0);
    let end = first + env_or("FAILOVER_SEEDS", HARMFUL_KINDS + 2);

    concurrently(0..LANES, |lane| {
        // A thread keeps the namespaces that it has entered, so each seed gets a new one.
        for seed in (first..end).filter(|seed| seed % LANES == lane) {
            concurrently([seed], check_seed);
        }
    });
}

fn check_seed(seed: u64) {
    let mut random = Random::new(seed);
    let mut faults = vec![Fault::harmless(&mut random)];
    faults.extend(Fault::harmful(seed % (HARMFUL_KINDS + 2), &mut random));
    let is_harmless = faults.len() == 1;
    if !is_harmless && random.u64().is_multiple_of(4) {
        faults.extend(Fault::harmful(random.u64() % HARMFUL_KINDS, &mut random));
    }
    println!("seed {seed}: {faults:?}");

    let Some(mut site) = Site::start(&faults) else { return };
    let first_victim = faults::any_node(&mut random);
    for victim in (0..NODES).map(|step| (first_victim + step) % NODES) {
        // An unknown verdict would hide a wrong one, and a harmless change must end in a yes.
        let report = wait_for_value(
            &format!("seed {seed}: doctor reaches a verdict"),
            || site.doctor(),
            |report| report.survives == Some(true) || report.survives.is_some() && !is_harmless,
        );
        println!("seed {seed}: {report:?}");
        if report.survives == Some(false) {
            return;
        }

        let working = site.working_operations();
        site.cluster.nodes[victim].kill();
        for operation in working {
            let description = format!("seed {seed}: {operation:?} works without node {victim}");
            wait_until(&description, || site.succeeds(operation));
        }

        if report.has("restart-would-fail") {
            return;
        }
        site.cluster.nodes[victim].restart();
        site.cluster.await_formed();
    }
}

#[test]
fn the_route_and_the_page_have_the_verdict_of_doctor() {
    let fault = Fault::Setting { node: 1, line: "offset.metadata.max.bytes=5000" };
    let Some(site) = Site::start(&[fault]) else { return };
    let admin = site.cluster.nodes[0].admin();
    let await_text = |path: &str, texts: &[&str]| {
        let has_all = |reply: &String| texts.iter().all(|text| reply.contains(text));
        wait_for_value(path, || admin_get(&admin, path), has_all);
    };

    wait_until("doctor names the setting", || {
        site.doctor().text.contains("offset.metadata.max.bytes: '")
    });
    await_text("/failover", &["HTTP/1.1 503", "no (settings-differ)"]);
    wait_for_value(
        "the page has the verdict",
        || site.get_on_loopback(0, "/cluster"),
        |reply| {
            reply.contains(r#""survives_node_loss":false"#)
                && reply.contains("offset.metadata.max.bytes")
        },
    );
    await_text(
        "/failover?ignore=settings-differ",
        &["HTTP/1.1 200", "node: yes (only `millrace doctor`"],
    );
    await_text("/failover?ignore=nothing", &["HTTP/1.1 400", r#"no check named "nothing""#]);

    site.inject(&Fault::Firewall { from: 0, to: 2 });
    await_text("/failover?ignore=settings-differ", &["HTTP/1.1 503", "no (new-connection-fails)"]);
    await_text("/insync", &["HTTP/1.1 200"]);
}

#[test]
fn doctor_names_the_edits_that_would_lock_the_other_nodes_out() {
    let Some(site) = Site::start(&[]) else { return };

    for (line, reason) in [
        ("super.users=User:admin", "would lack ClusterAction"),
        ("sasl.enabled.mechanisms=SCRAM-SHA-512", "mechanism would not be enabled"),
        (faults::WITHOUT_NODE_USER, "PLAIN user would be missing"),
    ] {
        site.write_config(0, &[line]);
        let is_named = |report: &site::Report| {
            report.has("restart-would-fail") && report.text.contains(reason)
        };
        wait_for_value(reason, || site.doctor(), is_named);
    }
}

#[test]
fn a_dynamic_setting_may_change_a_clients_password_but_not_that_of_the_nodes() {
    let Some(site) = Site::start(&[]) else { return };
    let set = |node: &str, shipper: &str| {
        let users = format!("user_admin=admin user_node={node} user_shipper={shipper}");
        let setting =
            format!("listener.name.plaintext.plain.sasl.jaas.config={} {users};", site::MODULE);
        site.run("admin", &["config", "set", "--broker", "all", &setting])
    };

    assert!(set("other", "shipper").unwrap_err().contains("would refuse the nodes"));
    set("node", "other").unwrap();

    let refusal = |output: &Result<String, String>| {
        output.as_ref().is_err_and(|error| error.contains("SASL_AUTHENTICATION_FAILED"))
    };
    wait_for_value(
        "the old password is refused",
        || site.run("shipper", &["topic", "list"]),
        refusal,
    )
    .unwrap_err();
    wait_for_value(
        "the cluster survives",
        || site.doctor(),
        |report| report.survives == Some(true) && report.has("credential-overridden"),
    );
}
