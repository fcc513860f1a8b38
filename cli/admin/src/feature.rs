//! `millrace feature` shows and changes the finalized feature levels (KIP-584, KIP-778).

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use millrace_cli_base::cluster::{CLIENT_ID, Cluster};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::{examples, key_value};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use serde_json::{Value, json};

/// The values of `upgrade_type`.
const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

#[derive(Debug, Subcommand)]
pub enum Feature {
    /// List the cluster's feature levels, and the levels that the contacted broker supports.
    #[command(after_help = examples!["feature list"])]
    List {
        #[command(flatten)]
        common: Common,
    },
    /// Change feature levels. Level 0 disables a feature. Some upgrades cannot be undone.
    #[command(after_help = examples![
        "feature set transaction.version=2    only let the controller check the change",
        "feature set transaction.version=2 --execute",
        "feature set share.version=0 --downgrade --execute",
    ])]
    Set(Set),
}

#[derive(Debug, Args)]
pub struct Set {
    /// The new levels.
    #[arg(required = true, value_name = "FEATURE=LEVEL", value_parser = level)]
    levels: Vec<(String, i16)>,
    /// Allow lower levels.
    #[arg(long)]
    downgrade: bool,
    /// Allow a downgrade that loses metadata, if the controller supports it.
    #[arg(long, requires = "downgrade")]
    lossy: bool,
    /// Make the change instead of only checking it.
    #[arg(long)]
    execute: bool,
    #[command(flatten)]
    common: Common,
}

fn level(text: &str) -> Result<(String, i16), String> {
    let (name, level) = key_value(text)?;
    let level = level.trim().parse().ok().filter(|level| *level >= 0);
    Ok((name, level.ok_or("a level is a number; `millrace feature list` shows the valid ones")?))
}

impl Feature {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::List { common } => {
                common.output().list(list(&mut common.connect()?)?, "no features")
            }
            Self::Set(set) => set.run(),
        }
    }
}

/// Returns one object for each feature that the bootstrap broker supports.
pub(crate) fn list(cluster: &mut Cluster) -> Result<Vec<Value>, CliError> {
    let request = ApiVersionsRequest {
        client_software_name: CLIENT_ID.to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Default::default()
    };
    // Versions below 4 omit the features that can be disabled.
    let mut response = cluster.bootstrap.call_up_to(&request, 4)?;
    check("features", response.error_code, None)?;

    response.supported_features.sort_shared_by(|a, b| a.name.cmp(&b.name));
    let rows = response.supported_features.iter().map(|feature| {
        let finalized = response.finalized_features.iter().find(|other| other.name == feature.name);
        let level = finalized.map_or(0, |finalized| finalized.max_version_level);
        json!({
            "feature": feature.name,
            "level": level,
            "min_level": feature.min_version,
            "max_level": feature.max_version,
        })
    });
    Ok(rows.collect())
}

impl Set {
    fn run(self) -> Result<(), CliError> {
        let names: BTreeSet<_> = self.levels.iter().map(|(name, _)| name).collect_tree();
        if names.len() < self.levels.len() {
            return Err(CliError::usage("a feature is named twice"));
        }

        let mut cluster = self.common.connect()?;
        // Version 0 has no `validate_only`, so the check would make the change.
        if cluster.bootstrap.versions().of::<UpdateFeaturesRequest>(i16::MAX)? == 0 {
            return Err(CliError::refused(
                "the broker is too old to check a change of feature levels",
            ));
        }

        let features = list(&mut cluster)?;
        let mut rows = Vec::new();
        let mut request = UpdateFeaturesRequest {
            timeout_ms: 30_000,
            feature_updates: Vec::new(),
            validate_only: true,
        };
        for (feature, level) in self.levels {
            let Some(before) = features
                .iter()
                .find(|row| row["feature"] == feature)
                .and_then(|row| row["level"].as_i64())
            else {
                return Err(CliError::refused(format!("the broker has no feature {feature}"))
                    .hint("see `millrace feature list`"));
            };

            let upgrade_type = match (i64::from(level) < before, self.downgrade) {
                (false, _) => UPGRADE,
                (true, true) if self.lossy => UNSAFE_DOWNGRADE,
                (true, true) => SAFE_DOWNGRADE,
                (true, false) => {
                    return Err(CliError::refused(format!("{feature} is at level {before}"))
                        .hint("a lower level needs --downgrade"));
                }
            };

            rows.push(json!({ "feature": feature, "level": before, "new_level": level }));
            let update = FeatureUpdateKey {
                feature,
                max_version_level: level,
                upgrade_type,
                allow_downgrade: false,
            };
            request.feature_updates.push(update);
        }

        // Before Kafka 4.0, a controller applies the valid updates of a request that also has invalid ones.
        update(&mut cluster, &request)?;
        if self.lossy {
            millrace_cli_base::output::warn(
                "not checked: the metadata that the lower levels cannot hold is lost",
            );
        }
        if self.execute {
            update(&mut cluster, &UpdateFeaturesRequest { validate_only: false, ..request })?;
        }

        self.common.output().list(rows, "no features")?;
        if self.execute { Ok(()) } else { self.common.output().not_executed() }
    }
}

fn update(cluster: &mut Cluster, request: &UpdateFeaturesRequest) -> Result<(), CliError> {
    let response = cluster.bootstrap.call(request)?;
    check("feature levels", response.error_code, response.error_message.as_deref())?;
    for result in &response.results {
        check(&result.feature, result.error_code, result.error_message.as_deref())?;
    }
    Ok(())
}
