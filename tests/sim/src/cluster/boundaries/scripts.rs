//! Parses `scripts.txt`, which describes its own format.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use millrace_net::ApiKey;
use millrace_net::api_versions::TABLE;

/// One request of a script.
pub(super) struct Step {
    pub key: ApiKey,
    pub values: BTreeMap<&'static str, &'static str>,
}

static SCRIPTS: LazyLock<Vec<(&str, Vec<Step>)>> = LazyLock::new(|| {
    let mut common = BTreeMap::new();
    let mut scripts = Vec::new();
    for paragraph in include_str!("scripts.txt").split("\n\n").skip(1) {
        let (title, lines) = paragraph.split_once('\n').expect("a script has a title");
        let mut shared = common.clone();
        let mut steps = Vec::new();

        for line in lines.lines() {
            let mut words = line.split_whitespace();
            let api = words.next().expect("a line is not blank");
            let own = words.map(|word| word.split_once('=').expect("a value has a name"));
            if api == "*" {
                shared.extend(own);
            } else {
                let row = TABLE.iter().find(|row| format!("{:?}", row.key) == api).expect(api);
                let values = shared.clone().into_iter().chain(own).collect();
                steps.push(Step { key: row.key, values });
            }
        }

        if title == "common" {
            common = shared;
        }
        scripts.push((title, steps));
    }
    scripts
});

/// Returns the scripts whose title starts with `prefix`.
pub(super) fn titled(prefix: &str) -> impl Iterator<Item = &'static [Step]> {
    let matching = SCRIPTS.iter().filter(move |(title, _)| title.starts_with(prefix));
    matching.map(|(_, steps)| steps.as_slice())
}
