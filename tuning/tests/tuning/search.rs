//! Compares the search with an exhaustive one on six workloads with synthetic costs.

use std::collections::BTreeMap;

use millrace_tuning::{Knob, grade, search};

const KNOBS: [(&str, &[&str]); 4] = [
    ("shards", &["2", "4", "8"]),
    ("backend", &["epoll"]),
    ("send", &["small", "large", "huge"]),
    ("receive", &["small", "large", "huge"]),
];

/// What each value costs, over the default.
type Costs = [&'static [f64]; 4];

const WORKLOADS: [(&str, Costs); 6] = [
    ("many shards help", [&[0.80, 0.62, 0.70], &[1.10], &[1.0, 0.99, 1.02], &[1.3, 1.1, 1.0]]),
    ("one shard is best", [&[1.2, 1.5, 1.9], &[1.25], &[1.1, 1.0, 1.0], &[1.2, 1.0, 1.0]]),
    ("epoll is cheaper", [&[1.1, 1.2, 1.3], &[0.85], &[1.0, 1.0, 1.0], &[1.0, 1.0, 1.0]]),
    ("large answers", [&[0.90, 0.95, 1.1], &[1.05], &[1.4, 0.75, 0.82], &[1.0, 1.0, 1.0]]),
    ("large requests", [&[1.0, 1.0, 1.0], &[1.05], &[1.0, 1.0, 1.0], &[1.6, 0.80, 0.70]]),
    ("all of it", [&[0.70, 0.78, 0.9], &[0.90], &[1.2, 0.88, 0.95], &[1.2, 0.94, 0.86]]),
];

/// Without noise. Two settings that are no default together cost a little more than each alone.
fn cost(costs: &Costs, settings: &[String]) -> f64 {
    let mut all = 1.0;
    for ((name, values), costs) in KNOBS.iter().zip(costs) {
        let set = settings.iter().rev().find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
        let at = set.and_then(|set| values.iter().position(|value| *value == set));
        all *= at.map_or(1.0, |at| costs[at]);
    }
    if settings.len() > 1 { all * 1.01 } else { all }
}

fn best(costs: &Costs) -> (f64, usize) {
    let mut all = vec![Vec::new()];
    for (name, values) in KNOBS {
        let with = all.iter().flat_map(|settings: &Vec<String>| {
            values.iter().map(move |value| {
                settings.iter().cloned().chain([format!("{name}={value}")]).collect()
            })
        });
        let with: Vec<Vec<String>> = with.collect();
        all.extend(with);
    }
    let least = all.iter().map(|settings| cost(costs, settings)).fold(f64::INFINITY, f64::min);
    (least, all.len())
}

fn knobs() -> [Knob; 4] {
    KNOBS.map(|(name, values)| Knob {
        name,
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    })
}

/// A machine that measures up to four parts in a hundred up or down, and one time in thirty far too much.
fn machine(costs: &Costs, mut noise: u64) -> impl FnMut(&[String]) -> anyhow::Result<f64> {
    move |settings| {
        noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let parts = u32::try_from((noise >> 33) % 801).expect("below 801");
        let corrupted = if (noise >> 48).is_multiple_of(30) { 1.4 } else { 1.0 };
        Ok(cost(costs, settings) * corrupted * (0.96 + f64::from(parts) / 10_000.0))
    }
}

#[test]
fn all_combinations_tell_the_best_one_and_how_far_the_defaults_are_from_it() {
    let costs = &WORKLOADS[5].1;
    let nothing = search(&[], machine(costs, 1)).expect("nothing to measure");
    let graded = grade(&knobs(), &nothing, machine(costs, 1)).expect("all of it can be measured");
    let (least, combinations) = best(costs);
    assert_eq!(graded.combinations, combinations);
    assert!(cost(costs, &graded.best) < least * 1.03, "{graded:?}");
    assert!((graded.reached.median - least).abs() < 0.03, "{graded:?}, {least}");
}

#[test]
fn it_comes_near_to_the_best_of_all_combinations_on_a_noisy_machine() {
    let knobs = knobs();
    for seed in 1..=10_u64 {
        for (workload, costs) in &WORKLOADS {
            let found = search(&knobs, machine(costs, seed));
            let found = found.expect("all of it can be measured");
            let (reached, (best, _)) = (cost(costs, &found.settings), best(costs));
            let reported = format!("{workload}, seed {seed}: {:?} costs {reached}", found.settings);
            assert!(best / reached >= 0.97, "{reported}, the best {best}");
            assert!(reached <= 1.0, "{reported}: the defaults are better");
            assert!(found.measured <= 96, "{} measurements", found.measured);
        }
    }
}

#[test]
fn a_setting_that_only_makes_a_bad_one_harmless_does_not_spoil_the_choice() {
    // With epoll no receive buffer counts, and two of them are dear without it.
    let costs: Costs = [&[1.2, 1.3, 1.4], &[1.15], &[1.0, 0.85, 1.0], &[2.5, 2.5, 1.0]];
    for seed in 1..=10 {
        let mut measure = machine(&costs, seed);
        let found = search(&knobs(), |settings| {
            let is_epoll = settings.iter().any(|it| it == "backend=epoll");
            let counting = settings.iter().filter(|it| !is_epoll || !it.starts_with("receive"));
            measure(&counting.cloned().collect::<Vec<String>>())
        });
        let settings = found.expect("all of it can be measured").settings;
        assert!(cost(&costs, &settings) < 0.88, "seed {seed}: {settings:?}");
    }
}

#[test]
fn what_brings_nothing_is_left_at_its_default() {
    let knobs = [Knob { name: "send", values: vec!["small".to_owned(), "large".to_owned()] }];
    let mut requested: BTreeMap<Vec<String>, usize> = BTreeMap::new();
    let found = search(&knobs, |settings| {
        *requested.entry(settings.to_vec()).or_default() += 1;
        Ok(1.0)
    });
    let found = found.expect("all of it can be measured");
    assert!(found.settings.is_empty() && !found.steps[0].is_kept);
    assert_eq!(requested.values().sum::<usize>(), found.measured);
    assert!(search(&knobs, |_| anyhow::bail!("the broker did not start")).is_err());
}
