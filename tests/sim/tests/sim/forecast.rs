//! Tests which filling disks a node reports to `doctor` and the admin page.

use millrace_shard::DiskSpace;
use millrace_sim::machine::Machine;
use millrace_sim::plan::Plan;
use millrace_world::Faults;

use crate::single_broker::{create_topic_with, produce_value, run_for};

/// Writes 1 kB per second to a disk of 1 MB for 100 s, and returns the forecast.
fn forecast(broker: &[(&'static str, &str)], topic: &[(&str, &str)]) -> Option<String> {
    let settings = broker.iter().map(|&(name, value)| (name, value.to_owned())).collect();
    let plan = Plan { faults: Faults::none(), shards: 2, settings, ..Plan::of_seed(0) };
    let mut machine = Machine::new(&plan);
    create_topic_with(&mut machine, "t", 1, topic);

    let bytes_total = 1_000_000;
    for step in 0..200 {
        assert_eq!(produce_value(&mut machine, "t", 0, &[0; 500]), 0);
        let bytes_usable = bytes_total - step * 500;
        machine.set_disk_space(&[Some(DiskSpace {
            bytes_total,
            bytes_usable,
            is_read_only: false,
        })]);
        run_for(&mut machine, 500);
    }

    let mut findings = machine.findings().into_iter();
    findings.find(|finding| finding.check == "disk-filling").map(|finding| finding.summary)
}

#[test]
fn a_filling_disk_is_reported_unless_retention_will_hold_it() {
    let summary = forecast(&[], &[("retention.ms", "-1")]).expect("the disk is reported");
    assert!(summary.contains("full in about 15 minutes: that of /data"), "{summary}");

    let bounded = [("retention.ms", "-1"), ("retention.bytes", "150000"), ("segment.ms", "60000")];
    assert_eq!(forecast(&[], &bounded), None);
}

#[test]
fn retention_by_disk_silences_the_forecast_only_below_its_percentage() {
    for (percent, is_reported) in [("80", false), ("5", true)] {
        let settings = [("millrace.retention.disk.percent", percent)];
        assert_eq!(forecast(&settings, &[("retention.ms", "-1")]).is_some(), is_reported);
    }
}
