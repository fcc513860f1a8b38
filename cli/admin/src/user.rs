//! `millrace user` manages SCRAM credentials, and reports the other ways in which a user can log in.

mod logins;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use console::Term;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::{examples, output};
use millrace_client::Client;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use millrace_net::messages::describe_user_scram_credentials::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResult, UserName,
};
use millrace_sasl::scram::{Hash, ITERATIONS_MIN};
use millrace_sasl::{Mechanism, Secret};
use millrace_status::report::LoginKind;
use serde_json::json;

use self::logins::Logins;

/// A generated password has this many characters.
const PASSWORD_LENGTH: usize = 26;
const SALT_LENGTH: usize = 26;
const ITERATIONS: NonZeroU32 = NonZeroU32::new(ITERATIONS_MIN).expect("the minimum is positive");

const EXAMPLES: &str = "\
Examples:
  millrace user create alice                       prompts for a password, or generates one
  pass show kafka/alice | millrace user create alice --password-file -";

#[derive(Debug, Subcommand)]
pub enum User {
    /// Create a SCRAM user, or change a user's SCRAM password.
    Create(Create),
    /// List the SCRAM and PLAIN users.
    #[command(after_help = examples!["user list"])]
    List(List),
    /// Delete SCRAM users, and fail if one can still log in. Their connections are closed.
    #[command(after_help = examples!["user delete alice"])]
    Delete(Delete),
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Create {
    /// The user name.
    name: String,
    /// The SASL mechanism.
    #[arg(long, value_name = "SCRAM-SHA-256|SCRAM-SHA-512", default_value = "SCRAM-SHA-512")]
    mechanism: String,
    /// Read the password from the first line of this file, or from standard input with -.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Delete {
    /// The user names.
    #[arg(required = true)]
    names: Vec<String>,
    /// Also delete the user as which this command logs in.
    #[arg(long)]
    allow_self: bool,
    #[command(flatten)]
    common: Common,
}

impl User {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Create(create) => create.run(),
            Self::List(list) => list.run(),
            Self::Delete(delete) => delete.run(),
        }
    }
}

/// The protocol id, hash and name of each SCRAM mechanism.
const MECHANISMS: [(i8, Hash, &str); 2] =
    [(1, Hash::Sha256, "SCRAM-SHA-256"), (2, Hash::Sha512, "SCRAM-SHA-512")];

impl Create {
    fn run(self) -> Result<(), CliError> {
        let wanted = Mechanism::from_name(&self.mechanism.to_ascii_uppercase());
        let entry = MECHANISMS.iter().find(|(_, hash, _)| wanted == Some(Mechanism::Scram(*hash)));
        let Some((mechanism, hash, mechanism_name)) = entry else {
            let message = format!(
                "--mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512, not '{}'",
                self.mechanism
            );
            return Err(CliError::usage(message));
        };

        let mut cluster = self.common.connect()?;
        let (password, is_generated) = self.password()?;
        let salt = random_text(SALT_LENGTH)?.into_bytes();
        let salted_password = hash.salted(&password, &salt, ITERATIONS);

        let request = AlterUserScramCredentialsRequest {
            deletions: Vec::new(),
            upsertions: vec![ScramCredentialUpsertion {
                name: self.name.clone(),
                mechanism: *mechanism,
                iterations: ITERATIONS.get().cast_signed(),
                salt: salt.into(),
                salted_password: salted_password.into(),
            }],
        };
        // These requests come first, because the user may be changing its own password.
        let name = &self.name;
        let logins = Logins::request(&mut cluster);
        let existing = mechanisms_of(&mut cluster.bootstrap, name).unwrap_or_default();
        change(&mut cluster.bootstrap, &request)?;

        if let Some(remaining) = logins.remaining(name) {
            output::warn(&remaining.to_string());
        }
        for other in existing.iter().filter(|other| *other != mechanism) {
            let other = name_of(*other);
            output::warn(&format!(
                "user {name} can still log in with its {other} password; change that with --mechanism {other}"
            ));
        }
        if let Some(places) = logins.places(LoginKind::OwnScram, name)
            && existing.contains(mechanism)
        {
            output::warn(&format!(
                "nodes log in as {name} ({places}), so a new password breaks failover; run `millrace doctor`"
            ));
        }

        let generated = if is_generated { Some(password.reveal()) } else { None };
        let text = match generated {
            Some(password) => format!(
                "user {name} can log in with {mechanism_name} and the generated password {password}"
            ),
            None => format!("user {name} can log in with {mechanism_name}"),
        };
        let value = json!({ "user": name, "mechanism": mechanism_name, "password": generated });
        self.common.output().json_or_text(&value, &text)
    }

    /// Returns the password, and whether it was generated.
    fn password(&self) -> Result<(Secret, bool), CliError> {
        let given = match &self.password_file {
            Some(path) => millrace_cli_base::files::read_password(path)?,
            None => prompt(&self.name)?,
        };
        if given.is_empty() {
            return Ok((Secret::new(random_text(PASSWORD_LENGTH)?), true));
        }
        Ok((Secret::new(given), false))
    }
}

/// Prompts twice for a password. Returns an empty string if there is no terminal or nothing is
/// typed.
fn prompt(name: &str) -> Result<String, CliError> {
    let terminal = Term::stderr();
    if !terminal.is_term() || !std::io::IsTerminal::is_terminal(&std::io::stdin()) {
        return Ok(String::new());
    }

    let read = |question: &str| {
        terminal
            .write_str(question)
            .and_then(|()| terminal.read_secure_line())
            .map_err(|error| CliError::usage(format!("the password cannot be read: {error}")))
    };
    let first = read(&format!("password for {name} (leave empty to generate one): "))?;
    if !first.is_empty() && read("repeat the password: ")? != first {
        return Err(CliError::usage("the two passwords differ"));
    }
    Ok(first)
}

fn random_text(length: usize) -> Result<String, CliError> {
    millrace_client::random_text(length).map_err(|error| CliError::refused(error.to_string()))
}

fn change(client: &mut Client, request: &AlterUserScramCredentialsRequest) -> Result<(), CliError> {
    let results = client.call(request)?.results;
    results.iter().try_for_each(|result| {
        check(
            format_args!("user {}", result.user),
            result.error_code,
            result.error_message.as_deref(),
        )
    })
}

/// Returns the credential details of the given users, or of all users.
fn describe_users(
    client: &mut Client,
    users: Option<Vec<UserName>>,
) -> Result<Vec<DescribeUserScramCredentialsResult>, CliError> {
    let response = client.call(&DescribeUserScramCredentialsRequest { users })?;
    check("users", response.error_code, response.error_message.as_deref())?;
    Ok(response.results)
}

/// Returns the ids of the mechanisms for which a user has credentials. Fails if there are none.
fn mechanisms_of(client: &mut Client, name: &str) -> Result<Vec<i8>, CliError> {
    let users = describe_users(client, Some(vec![UserName { name: name.to_owned() }]))?;
    for user in &users {
        check(format_args!("user {name}"), user.error_code, user.error_message.as_deref())?;
    }
    Ok(users.iter().flat_map(|user| &user.credential_infos).map(|info| info.mechanism).collect())
}

fn name_of(mechanism: i8) -> &'static str {
    MECHANISMS.iter().find(|(id, ..)| *id == mechanism).map_or("unknown", |(.., name)| name)
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let mut users: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for user in describe_users(&mut cluster.bootstrap, None)? {
            let mechanisms = user.credential_infos.iter().map(|info| name_of(info.mechanism));
            users.insert(user.user, mechanisms.collect());
        }

        let logins = Logins::request(&mut cluster);
        for kind in [LoginKind::Plain, LoginKind::DelegationToken] {
            for user in logins.users(kind) {
                users.entry(user.to_owned()).or_default().push(kind.name());
            }
        }

        let rows = users
            .into_iter()
            .map(|(user, mechanisms)| vec![json!(user), json!(mechanisms)])
            .collect();
        self.common.output().rows(&["user", "mechanisms"], rows, "no users")
    }
}

impl Delete {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        if let Some(own) = cluster.scram_user()
            && !self.allow_self
            && self.names.iter().any(|name| name == own)
        {
            let message = format!("no user was deleted, because this command logs in as {own}");
            return Err(CliError::refused(message)
                .hint("log in as another administrator, or confirm with --allow-self"));
        }

        let logins = Logins::request(&mut cluster);
        if let Some(id) = logins.earlier_broker {
            let message =
                format!("no user was deleted, because the login of broker {id} is unknown");
            return Err(CliError::refused(message).hint("upgrade all nodes first"));
        }
        if let Some(places) = logins.places(LoginKind::Bearer, "") {
            output::warn(&format!(
                "the identity provider decides who can log in with OAUTHBEARER at {places}"
            ));
        }

        let mut failures = Failures::default();
        let mut deleted = Vec::new();
        for name in &self.names {
            match delete(&mut cluster.bootstrap, &logins, name) {
                Ok(()) => deleted.push(name.as_str()),
                Err(error) => failures.record(error)?,
            }
        }

        if !deleted.is_empty() {
            let text = format!("deleted: {}", deleted.join(", "));
            self.common.output().json_or_text(&json!({ "deleted": deleted }), &text)?;
        }
        failures.into_result()
    }
}

/// Deletes a user's SCRAM credentials. Fails afterwards if the user can still log in.
fn delete(client: &mut Client, logins: &Logins, name: &str) -> Result<(), CliError> {
    if let Some(places) = logins.places(LoginKind::OwnScram, name) {
        return Err(CliError::refused(format!(
            "user {name} was kept, because nodes log in as that user ({places})"
        ))
        .hint("move the nodes to a new user first"));
    }

    let mechanisms = match mechanisms_of(client, name) {
        Err(error) if error.code == Some(ErrorCode::ResourceNotFound) => {
            let code = ErrorCode::ResourceNotFound.code();
            let reason = Some("there is no such user");
            let unknown = CliError::broker(format_args!("user {name}"), code, reason);
            return Err(logins.remaining(name).unwrap_or(unknown));
        }
        result => result?,
    };

    let deletion = |mechanism| ScramCredentialDeletion { name: name.to_owned(), mechanism };
    let deletions = mechanisms.into_iter().map(deletion).collect();
    change(client, &AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() })?;

    // The controller has deleted the user's delegation tokens too.
    let remaining = logins.without(LoginKind::DelegationToken).remaining(name);
    remaining.map_or(Ok(()), |error| Err(error.hint("its SCRAM credentials were deleted")))
}
