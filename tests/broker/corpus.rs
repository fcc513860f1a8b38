//! Compares the broker's responses with recordings of Apache Kafka. The test needs no Java.

use std::fmt::Write as _;

use millrace_oracle::check::{Outcome, SETTINGS, allow_list, check};

use crate::support::{Broker, reserve_address, with_settings};

#[test]
fn responses_match_the_recordings_of_apache_kafka_except_for_allowed_differences() {
    let dir = tempfile::tempdir().unwrap();
    let address = reserve_address().to_string();
    let broker = Broker::start_on(&address, dir.path(), &with_settings(&[], &SETTINGS));

    let mut differences = String::new();
    let report = check(&address, "", &mut |case, outcome| {
        if !matches!(outcome, Outcome::Equal { .. }) {
            let _ = writeln!(differences, "{case}: {outcome:#?}");
        }
    })
    .expect("the cases can be played");

    assert!(report.passed() > 0, "no case was played");
    assert_eq!(report.failed(), 0, "{differences}\n{}", broker.log());
    assert_eq!(report.unused, Vec::<String>::new(), "allowed differences that no longer occur");
}

#[test]
fn the_protocol_document_gives_the_reason_for_every_allowed_difference() {
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let document = normalize(include_str!("../../docs/PROTOCOL.md"));
    let allowed = allow_list().expect("the list can be read");
    assert!(!allowed.is_empty());

    for entry in allowed {
        let reason = normalize(&entry.reason);
        assert!(document.contains(&reason), "docs/PROTOCOL.md does not say: {entry}");
    }
}
