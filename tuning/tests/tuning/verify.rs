//! Tests helpful, harmful and neutral changes on a host whose noisy cost depends on its files.

#![allow(clippy::cast_precision_loss, reason = "made-up costs")]

use std::fs;

use millrace_host::Host;
use millrace_host_checks::Change;
use millrace_tuning::{Cost, Verdict, rollback, verify};

/// A deterministic xorshift64* generator.
struct Noise(u64);

impl Noise {
    /// Returns a factor between 0.9 and 1.1.
    fn factor(&mut self) -> f64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let word = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 40;
        0.9 + 0.2 * word as f64 / f64::from(1 << 24)
    }
}

#[test]
fn verdicts_are_correct_despite_noise() {
    const NAMES: [&str; 3] = ["vm.helps", "vm.harms", "vm.nothing"];
    let changes = NAMES.map(|name| Change::sysctl(name, 1));
    for seed in 1..=10 {
        let root = tempfile::tempdir().expect("a directory");
        let host = Host::at(root.path());
        fs::create_dir_all(host.path("/proc/sys/vm")).expect("a directory");
        let paths = NAMES.map(|name| format!("/proc/sys/{}", name.replace('.', "/")));
        for path in &paths {
            fs::write(host.path(path), "7").expect("a file");
        }

        let journal = root.path().join("tuning.json");
        let mut noise = Noise(0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(seed));
        let mut runs = 0;
        let measure = || {
            let is_on = |path: &String| host.number(path) == Some(1);
            let cpu = if is_on(&paths[0]) { 80.0 } else { 100.0 };
            let wall = if is_on(&paths[1]) { 60.0 } else { 50.0 };
            Ok(Cost { cpu: cpu * noise.factor(), wall: wall * noise.factor() })
        };

        let verified = verify(&host, &changes, &journal, 12, measure, || runs += 1);
        let (verified, _) = verified.expect("measured");
        // Each change has a warm-up run and a round of 12 pairs. The helpful one gets a second
        // round, and noise may give the other two one as well.
        assert!([4, 5, 6].map(|rounds| changes.len() + rounds * 2 * 12).contains(&runs), "{runs}");

        let verdicts: Vec<Verdict> = verified.iter().map(|change| change.verdict).collect();
        let expected = [Verdict::Helps, Verdict::Harms, Verdict::Nothing];
        assert_eq!(verdicts, expected, "seed {seed}: {verified:?}");

        let kept = paths.each_ref().map(|path| host.number(path));
        assert_eq!(kept, [Some(1), Some(7), Some(7)], "only what helps stays");
        rollback(&host, &journal).expect("taken back");
        assert!(paths.iter().all(|path| host.number(path) == Some(7)));
    }
}

#[test]
fn a_useless_change_is_not_kept_for_some_lucky_pairs() {
    let root = tempfile::tempdir().expect("a directory");
    let host = Host::at(root.path());
    let path = "/proc/sys/net/core/somaxconn";
    fs::create_dir_all(host.path("/proc/sys/net/core")).expect("a directory");
    fs::write(host.path(path), "4096").expect("a file");

    let mut count = 0;
    let measure = || {
        count += 1;
        // The luck lasts for the warm-up run and the first 12 pairs, but not for their repetition.
        let is_lucky = count <= 25 && fs::read_to_string(host.path(path))?.trim() == "8192";
        Ok(Cost { cpu: 1.0, wall: if is_lucky { 0.95 } else { 1.0 } })
    };

    let changes = [Change::sysctl("net.core.somaxconn", "8192")];
    let verified = verify(&host, &changes, &root.path().join("journal"), 12, measure, || ());
    assert_eq!(verified.expect("it is measured").0[0].verdict, Verdict::Nothing);
}

#[test]
fn a_change_that_is_refused_is_named_and_the_others_are_measured() {
    let root = tempfile::tempdir().expect("a directory");
    let host = Host::at(root.path());
    fs::create_dir_all(host.path("/proc/sys/vm")).expect("a directory");
    // This file can be read, but not even root can write it.
    std::os::unix::fs::symlink("/proc/version", host.path("/proc/sys/vm/fixed")).expect("a link");
    fs::write(host.path("/proc/sys/vm/free"), "7").expect("a file");

    let changes = ["vm.fixed", "vm.free"].map(|name| Change::sysctl(name, 1));
    let measure = || Ok(Cost { cpu: 1.0, wall: 1.0 });
    let verified = verify(&host, &changes, &root.path().join("journal"), 5, measure, || ());
    let (verified, refused) = verified.expect("measured");

    assert_eq!((verified.len(), refused.len()), (1, 1));
    assert!(verified[0].path.ends_with("free") && refused[0].path.ends_with("fixed"));
}
