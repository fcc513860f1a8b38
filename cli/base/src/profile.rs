//! `millrace profile` stores the addresses and credentials of clusters under names.

pub mod store;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use millrace_client::Properties;
use millrace_client::profile::SERVERS;
use millrace_collections::CollectTree as _;
use millrace_text::redact;
use serde_json::{Value, json};
use store::{SavedProfile, Store};

use crate::address::Addresses;
use crate::connection::{REPLACED, security, variable};
use crate::error::CliError;
use crate::output::{self, Output};
use crate::{examples, files, key_value};

/// The arguments of `millrace profile`.
#[derive(Debug, Args)]
pub struct Profile {
    #[command(subcommand)]
    action: Action,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a profile, or change some of its properties.
    #[command(visible_alias = "create", after_help = examples![
        "profile set staging --bootstrap staging.example:9092",
        "profile set prod --bootstrap prod.example:9093 --command-config client.properties",
        "profile set prod --property sasl.username=alice --password-file -",
    ])]
    Set(Set),
    /// Choose the default profile, for commands that are given no address.
    #[command(after_help = examples!["profile use prod", "profile use --none"])]
    Use {
        /// The profile name.
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no profile by default.
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the profiles.
    #[command(after_help = examples!["profile list"])]
    List,
    /// Show a profile, with its secrets hidden.
    #[command(after_help = examples!["profile describe prod"])]
    Describe {
        /// The profile name [default: the default profile].
        name: Option<String>,
    },
    /// Delete a profile.
    #[command(after_help = examples!["profile delete staging"])]
    Delete {
        /// The profile name.
        name: String,
    },
}

#[derive(Debug, Args)]
struct Set {
    /// The profile name.
    name: String,
    /// Comma-separated broker addresses.
    #[arg(short, long, alias = "bootstrap-server", value_name = "HOST:PORT")]
    bootstrap: Option<Addresses>,
    /// Copy the addresses and the TLS and SASL settings from a Kafka client properties file.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Set one client property; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    property: Vec<(String, String)>,
    /// Read sasl.password from the first line of this file, or from standard input with -.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Remove a property; may be repeated.
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
}

impl Profile {
    /// Runs the command.
    pub fn run(self) -> Result<(), CliError> {
        let store = Store::locate()?;
        let output = Output::new(self.json);
        match self.action {
            Action::Set(set) => {
                set.apply(&store)?;
                let name = &set.name;
                let text = format!(
                    "profile {name} saved; select it with --profile or `millrace profile use {name}`"
                );
                output.json_or_text(&describe(&store, name)?, &text)
            }
            Action::Use { name, .. } => {
                let _lock = store.lock()?;
                if let Some(name) = &name {
                    // Only a valid profile may become the default.
                    store.load(name)?;
                }
                store.set_default(name.as_deref())?;

                for overriding in [store::VARIABLE, "MILLRACE_BOOTSTRAP"] {
                    if variable(overriding).is_some() {
                        output::warn(&format!("{overriding} is set and overrides this choice"));
                    }
                }
                let text = format!("default profile: {}", name.as_deref().unwrap_or("(none)"));
                output.json_or_text(&json!({ "default": name }), &text)
            }
            Action::List => {
                let default = store::default_name()?;
                let row = |name: String| {
                    let saved =
                        store.load(&name).inspect_err(|error| output::warn(error.message()));
                    let addresses = saved.ok().map(|saved| saved.addresses.0);
                    let is_default = default.as_ref() == Some(&name);
                    json!({ "name": name, "default": is_default, "bootstrap": addresses })
                };
                output.list(store.names()?.into_iter().map(row).collect(), "no profiles")
            }
            Action::Describe { name } => {
                let name = name.or(store::default_name()?);
                let name =
                    name.ok_or_else(|| CliError::usage("there is no default profile; name one"))?;
                let value = describe(&store, &name)?;
                output.json_or_text(
                    &value,
                    &format!("profile {name} in {}", store.path(&name)?.display()),
                )?;
                for (key, setting) in value["properties"].as_object().into_iter().flatten() {
                    output.note(&format!("  {key}={}", setting.as_str().unwrap_or_default()))?;
                }
                Ok(())
            }
            Action::Delete { name } => {
                let _lock = store.lock()?;
                store.delete(&name)?;
                output
                    .json_or_text(&json!({ "deleted": [name] }), &format!("deleted profile {name}"))
            }
        }
    }
}

fn describe(store: &Store, name: &str) -> Result<Value, CliError> {
    let SavedProfile { addresses, mut properties } = store.load(name)?;
    // A misspelled name or a broken line could reveal a secret.
    properties.remove_unsupported(&REPLACED).iter().for_each(|text| output::warn(text));
    let shown = properties.pairs().map(|(key, value)| (key, redact::setting(key, value)));
    let shown: BTreeMap<_, _> = shown.chain([(SERVERS, addresses.0.join(","))]).collect_tree();
    Ok(json!({ "name": name, "path": store.path(name)?.to_string_lossy(), "properties": shown }))
}

impl Set {
    /// Returns the properties that the options set.
    fn changes(&self) -> Result<Properties, CliError> {
        let mut given = Properties::read(None, &self.property)?;
        let mut properties = Properties::read(self.command_config.as_deref(), &[])?;
        let servers = given.remove(SERVERS).or(properties.remove(SERVERS));

        if let Some(reason) = given.unsupported(&REPLACED).pop() {
            return Err(CliError::usage(
                "the profile was not saved, because a property has no effect",
            )
            .hint(reason));
        }

        properties.remove_unsupported(&REPLACED).iter().for_each(|text| output::warn(text));
        properties.merge(given);
        if let Some(servers) =
            self.bootstrap.as_ref().map(|addresses| addresses.0.join(",")).or(servers)
        {
            properties.merge(Properties::of(&[(SERVERS, &servers)]));
        }
        if let Some(path) = &self.password_file {
            properties.merge(Properties::of(&[("sasl.password", &files::read_password(path)?)]));
        }

        // The profile must work in any directory.
        for key in ["ssl.keystore.location", "ssl.truststore.location"] {
            if let Some(Ok(path)) = properties.text(key).map(std::path::absolute) {
                properties.merge(Properties::of(&[(key, &path.to_string_lossy())]));
            }
        }
        Ok(properties)
    }

    /// Merges the options into the stored profile, or into a new one, and saves it if it is valid.
    fn apply(&self, store: &Store) -> Result<(), CliError> {
        let path = store.path(&self.name)?;
        let changes = self.changes()?;
        let _lock = store.lock()?;
        let mut properties = Properties::read(path.exists().then_some(&*path), &[])?;
        for key in &self.unset {
            let missing =
                || CliError::usage(format!("profile {} has no property {key}", self.name));
            properties.remove(key).ok_or_else(missing)?;
        }
        properties.merge(changes);

        // A profile that no command could use is refused.
        let saved = SavedProfile::new(&self.name, properties)?;
        crate::isolation::Isolation::of(&saved.properties)?;
        security(&saved.properties)?;
        store.save(&self.name, &saved)
    }
}
