//! Clients continue as soon as a fault has ended.

use millrace_net::ErrorCode;
use millrace_sim::cluster::resumption::Run;

#[test]
fn writes_resume_when_the_disks_of_most_nodes_do() -> Result<(), String> {
    for (seed, frozen) in [(0, 3), (1, 2)] {
        let mut run = Run::start(seed)?;
        for sequence in 0..3 {
            run.freeze_disks(frozen)?;
            // The limit allows for an election of the quorum's leader.
            run.write_within(2 * sequence, 4_000)?;
            run.await_isr()?;
            run.write_within(2 * sequence + 1, 2_000)?;
        }
    }
    Ok(())
}

#[test]
fn node_that_can_be_spared_waits_longer_after_each_stall() -> Result<(), String> {
    let mut run = Run::start(0)?;
    for (sequence, seconds) in [(0, 6), (1, 13)] {
        run.freeze_disks(1)?;
        run.write_within(sequence, 500)?;
        assert!(run.await_isr()? >= seconds);
    }
    Ok(())
}

#[test]
fn retry_is_recognized_after_several_leader_changes() -> Result<(), String> {
    let mut run = Run::start(0)?;
    for sequence in 0..20 {
        if sequence > 0 && sequence % 5 == 0 {
            run.change_leader()?;
        }
        run.write_within(sequence, 2_000)?;
    }

    for sequence in 0..20 {
        assert_eq!(run.write_within(sequence, 2_000)?, i64::from(sequence));
    }
    Ok(())
}

#[test]
fn group_listing_after_a_start_fails_only_with_a_retriable_error() -> Result<(), String> {
    for seed in 0..3 {
        let mut errors = Run::start(seed)?.list_groups_after_start()?;
        errors.dedup();
        assert!(!errors.is_empty() && !errors.contains(&ErrorCode::NotCoordinator), "{errors:?}");
    }
    Ok(())
}

#[test]
fn group_listing_during_a_handover_fails_only_with_a_retriable_error() -> Result<(), String> {
    let mut errors = Vec::new();
    for node in 0..3 {
        errors.extend(Run::start(0)?.list_groups_during_stall(node)?);
    }

    errors.retain(|error| *error != ErrorCode::None);
    errors.dedup();
    assert_eq!(errors, [ErrorCode::CoordinatorLoadInProgress]);
    Ok(())
}

#[test]
fn restarted_node_registers_as_soon_as_its_session_ends() -> Result<(), String> {
    let simulated_ms = Run::start(0)?.restart_at_once()?;
    assert!(simulated_ms < 2_000, "{simulated_ms} ms");
    Ok(())
}
