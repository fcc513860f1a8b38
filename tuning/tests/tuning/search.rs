//! Compares the search with an exhaustive one on six workloads with synthetic costs.

use std::collections::BTreeMap;

use millrace_tuning::{Knob, grade, search};

const KNOBS: [(&str, &[&str]); 4] = [
    ("shards", &["2", "4", "8"]),
    ("backend", &["epoll"]),
    ("send", &["small", "large", "huge"]),
    ("receive", &["small", "large", "huge"]),
];

/// The cost of each value, relative to the default.
type Costs = [&'static [f64]; 4];

const WORKLOADS: [(&str, Costs); 6] = [
    ("many shards help", [&[0.80, 0.62, 0.70], &[1.10], &[1.0, 0.99, 1.02], &[1.3, 1.1, 1.0]]),
    ("one shard is best", [&[1.2, 1.5, 1.9], &[1.25], &[1.1, 1.0, 1.0], &[1.2, 1.0, 1.0]]),
    ("epoll is cheaper", [&[1.1, 1.2, 1.3], &[0.85], &[1.0, 1.0, 1.0], &[1.0, 1.0, 1.0]]),
    ("large answers", [&[0.90, 0.95, 1.1], &[1.05], &[1.4, 0.75, 0.82], &[1.0, 1.0, 1.0]]),
    ("large requests", [&[1.0, 1.0, 1.0], &[1.05], &[1.0, 1.0, 1.0], &[1.6, 0.80, 0.70]]),
    ("all of it", [&[0.70, 0.78, 0.9], &[0.90], &[1.2, 0.88, 0.95], &[1.2, 0.94, 0.86]]),
];

/// Returns the cost without noise. Changing several settings has a small extra cost.
fn cost(costs: &Costs, settings: &[String]) -> f64 {
    let mut total = 1.0;
    for ((name, values), costs) in KNOBS.iter().zip(costs) {
        let set =
            settings.iter().rev().find_map(|setting| setting.strip_prefix(name)?.strip_prefix('='));
        let index = set.and_then(|set| values.iter().position(|value| *value == set));
        total *= index.map_or(1.0, |index| costs[index]);
    }
    if settings.len() > 1 { total * 1.01 } else { total }
}

/// Returns the lowest cost of any combination, and the number of combinations.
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

/// Returns a measurement with up to 4 % of noise, and a large outlier one time in thirty.
fn machine(costs: &Costs, mut noise: u64) -> impl FnMut(&[String]) -> anyhow::Result<f64> {
    move |settings| {
        // `noise` is the state of a linear congruential generator, whose high bits are the most
        // random.
        noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let parts = u32::try_from((noise >> 33) % 801).expect("below 801");
        let outlier = if (noise >> 48).is_multiple_of(30) { 1.4 } else { 1.0 };
        Ok(cost(costs, settings) * outlier * (0.96 + f64::from(parts) / 10_000.0))
    }
}

#[test]
fn exhaustive_search_finds_the_best_combination_and_its_gain() {
    let costs = &WORKLOADS[5].1;
    // A search without knobs returns the defaults, so `reached` is the gain over those.
    let nothing = search(&[], machine(costs, 1)).expect("nothing to measure");
    let graded = grade(&knobs(), &nothing, machine(costs, 1)).expect("all of it can be measured");

    let (least, combinations) = best(costs);
    assert_eq!(graded.combinations, combinations);
    assert!(cost(costs, &graded.best) < least * 1.03, "{graded:?}");
    assert!((graded.reached.median - least).abs() < 0.03, "{graded:?}, {least}");
}

#[test]
fn search_approaches_the_optimum_despite_noise() {
    let knobs = knobs();
    for seed in 1..=10_u64 {
        for (workload, costs) in &WORKLOADS {
            let result = search(&knobs, machine(costs, seed));
            let result = result.expect("all of it can be measured");

            let reached = cost(costs, &result.settings);
            let (best, _) = best(costs);
            let context = format!("{workload}, seed {seed}: {:?} costs {reached}", result.settings);
            assert!(best / reached >= 0.97, "{context}, the best {best}");
            assert!(reached <= 1.0, "{context}: the defaults are better");
            // The budget is 18 random, 70 guided and 8 confirming measurements.
            assert!(result.measured <= 96, "{} measurements", result.measured);
        }
    }
}

#[test]
fn search_is_not_misled_by_a_setting_that_masks_a_bad_one() {
    // With epoll the receive buffer has no effect. Without it, two of its values are expensive.
    let costs: Costs = [&[1.2, 1.3, 1.4], &[1.15], &[1.0, 0.85, 1.0], &[2.5, 2.5, 1.0]];
    for seed in 1..=10 {
        let mut measure = machine(&costs, seed);
        let result = search(&knobs(), |settings| {
            let is_epoll = settings.iter().any(|setting| setting == "backend=epoll");
            let effective =
                settings.iter().filter(|setting| !is_epoll || !setting.starts_with("receive"));
            measure(&effective.cloned().collect::<Vec<String>>())
        });

        let settings = result.expect("all of it can be measured").settings;
        // The optimum is 0.85, with only the large send buffer.
        assert!(cost(&costs, &settings) < 0.88, "seed {seed}: {settings:?}");
    }
}

#[test]
fn ineffective_setting_keeps_its_default() {
    let knobs = [Knob { name: "send", values: vec!["small".to_owned(), "large".to_owned()] }];
    let mut requested: BTreeMap<Vec<String>, usize> = BTreeMap::new();
    let result = search(&knobs, |settings| {
        *requested.entry(settings.to_vec()).or_default() += 1;
        Ok(1.0)
    });
    let result = result.expect("all of it can be measured");

    assert!(result.settings.is_empty() && !result.steps[0].is_kept);
    assert_eq!(requested.values().sum::<usize>(), result.measured);
    assert!(search(&knobs, |_| anyhow::bail!("the broker did not start")).is_err());
}
