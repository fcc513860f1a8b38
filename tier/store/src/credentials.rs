//! Finds and renews the credentials for S3, in the order of the AWS SDK for Java.
//!
//! The first source that is configured is the only one used. Falling back after a failure would
//! silently change the broker's identity.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use rusty_s3::Credentials;
use url::{Host, Url, form_urlencoded};

use crate::Lookup;
use crate::error::{ConfigError, CredentialsError, FileError};
use crate::http::{Http, Response};

/// Credentials are renewed after half their lifetime, within these limits.
const RENEWAL_MIN: Duration = Duration::from_secs(1);
const RENEWAL_MAX: Duration = Duration::from_mins(15);
/// The pause after a failed renewal is the remaining lifetime divided by this.
const RETRY_DIVISOR: u32 = 60;

/// The entries of a profile that select an identity which this client cannot assume.
const UNSUPPORTED: [&str; 5] =
    ["role_arn", "credential_process", "sso_session", "sso_start_url", "login_session"];

enum Source {
    Static(Credentials),
    WebIdentity { endpoint: String, role: String, session: String, token_file: String },
    Profile([ProfileFile; 2]),
    Container { url: String, token: Option<String>, token_file: Option<String> },
    Instance { endpoint: String },
}

/// One of the shared AWS files, `config` or `credentials`.
struct ProfileFile {
    path: String,
    /// The name of the selected profile's section in this file.
    section: String,
}

/// The names under which a source returns the parts of the credentials.
struct FieldNames {
    key: &'static str,
    secret: &'static str,
    token: &'static str,
}

const STS_FIELDS: FieldNames =
    FieldNames { key: "AccessKeyId", secret: "SecretAccessKey", token: "SessionToken" };
const JSON_FIELDS: FieldNames =
    FieldNames { key: "AccessKeyId", secret: "SecretAccessKey", token: "Token" };
const PROFILE_FIELDS: FieldNames = FieldNames {
    key: "aws_access_key_id",
    secret: "aws_secret_access_key",
    token: "aws_session_token",
};

/// Credentials with their expiry time, if they have one.
type Fetched = Result<(Credentials, Option<Timestamp>), CredentialsError>;

struct Cached {
    /// The latest credentials, or the reason that there are none.
    fetched: Fetched,
    renew_at: Instant,
}

pub(crate) struct Provider {
    source: Source,
    cached: Mutex<Cached>,
}

impl Provider {
    pub(crate) fn new(
        setting: Lookup<'_>,
        variable: Lookup<'_>,
        region: &str,
    ) -> Result<Self, ConfigError> {
        let cached =
            Cached { fetched: Err(CredentialsError::NotFetched), renew_at: Instant::now() };
        Ok(Self { source: Source::find(setting, variable, region)?, cached: Mutex::new(cached) })
    }

    /// Returns whether the source identifies this machine by its connection, which therefore must
    /// not pass a proxy.
    pub(crate) const fn is_local(&self) -> bool {
        !matches!(self.source, Source::WebIdentity { .. })
    }

    /// Returns the credentials. If a renewal fails, the old ones serve until they expire.
    pub(crate) fn get(&self, http: &Http) -> Result<Credentials, CredentialsError> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if Instant::now() >= cached.renew_at {
            let fetched = self.source.fetch(http);

            // A failed renewal is retried more often as the old credentials approach their expiry.
            let retry_pause = lifetime(&cached.fetched).min(RENEWAL_MAX) / RETRY_DIVISOR;
            let pause = (lifetime(&fetched) / 2).max(retry_pause);
            cached.renew_at = Instant::now() + pause.clamp(RENEWAL_MIN, RENEWAL_MAX);

            if fetched.is_ok() || lifetime(&cached.fetched).is_zero() {
                cached.fetched = fetched;
            }
        }

        cached.fetched.clone().map(|(credentials, _)| credentials)
    }

    /// Renews the credentials soon, because the store has rejected them.
    pub(crate) fn on_rejected(&self) {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.renew_at = cached.renew_at.min(Instant::now() + RENEWAL_MIN);
    }

    pub(crate) const fn name(&self) -> &'static str {
        match self.source {
            Source::Static(_) => "the settings or the environment",
            Source::WebIdentity { .. } => "STS with the web identity token",
            Source::Profile(_) => "the AWS profile",
            Source::Container { .. } => "the container endpoint",
            Source::Instance { .. } => {
                "the instance metadata service (no other source is configured)"
            }
        }
    }
}

/// Returns how long credentials remain valid, which is zero if they are missing or have expired.
fn lifetime(fetched: &Fetched) -> Duration {
    match fetched {
        Ok((_, Some(expiry))) => {
            Timestamp::now().duration_until(*expiry).try_into().unwrap_or_default()
        }
        Ok((_, None)) => Duration::MAX,
        Err(_) => Duration::ZERO,
    }
}

impl Source {
    /// Returns the first source that is configured.
    fn find(setting: Lookup<'_>, variable: Lookup<'_>, region: &str) -> Result<Self, ConfigError> {
        for (lookup, key, secret, token) in [
            (setting, "millrace.tier.s3.access.key.id", "millrace.tier.s3.secret.access.key", None),
            (variable, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", variable("AWS_SESSION_TOKEN")),
        ] {
            match (lookup(key), lookup(secret)) {
                (Some(key), Some(secret)) => {
                    return Ok(Self::Static(credentials(&key, &secret, token.as_deref())));
                }
                (None, None) => {}
                _ => return Err(ConfigError::IncompleteKeyPair { key, secret }),
            }
        }

        if let Some((role, token_file)) =
            variable("AWS_ROLE_ARN").zip(variable("AWS_WEB_IDENTITY_TOKEN_FILE"))
        {
            let endpoint =
                variable("AWS_ENDPOINT_URL_STS").or_else(|| variable("AWS_ENDPOINT_URL"));
            let endpoint = endpoint.unwrap_or_else(|| aws_endpoint("sts", region));
            let session =
                variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "millrace".to_owned());
            return Ok(Self::WebIdentity { endpoint, role, session, token_file });
        }

        let files = profile_files(variable);
        let profile = read_profile(&files)?;
        if let Some(name) = UNSUPPORTED.iter().find(|name| profile.contains_key(**name)) {
            return Err(ConfigError::UnsupportedProfile(name));
        }
        if variable("AWS_PROFILE").is_some() || profile.contains_key("aws_access_key_id") {
            return Ok(Self::Profile(files));
        }

        // A relative URI refers to the fixed address of the ECS agent.
        let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            .map(|path| format!("http://169.254.170.2{path}"));
        if let Some(url) = relative.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
            if !Url::parse(&url).is_ok_and(|url| url.scheme() == "https" || is_local(&url)) {
                return Err(ConfigError::InsecureContainerUri);
            }
            let token_file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
            return Ok(Self::Container {
                url,
                token: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
                token_file,
            });
        }

        if variable("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            return Err(ConfigError::NoCredentials);
        }
        let endpoint = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        Ok(Self::Instance {
            endpoint: endpoint.unwrap_or_else(|| "http://169.254.169.254".to_owned()),
        })
    }

    /// Fetches the credentials. Files are read again each time, because their owners rotate them.
    fn fetch(&self, http: &Http) -> Fetched {
        let send = |method, url: &str, headers: &[(&str, String)], body: String| {
            let response = http.send(method, url, headers, &[body.into()])?;
            if response.status == 200 {
                Ok(response)
            } else {
                Err(CredentialsError::Refused(response.failure()))
            }
        };

        match self {
            Self::Static(credentials) => Ok((credentials.clone(), None)),
            Self::WebIdentity { endpoint, role, session, token_file } => {
                let form = form_urlencoded::Serializer::new(String::new())
                    .append_pair("Action", "AssumeRoleWithWebIdentity")
                    .append_pair("Version", "2011-06-15")
                    .append_pair("RoleArn", role)
                    .append_pair("RoleSessionName", session)
                    .append_pair("WebIdentityToken", &read_text(token_file)?)
                    .finish();
                let content_type = ("content-type", "application/x-www-form-urlencoded".to_owned());
                let response = send("POST", endpoint, &[content_type], form)?;
                parse(&STS_FIELDS, |name| response.elements(name).next())
            }
            Self::Profile(files) => {
                let profile = read_profile(files)?;
                parse(&PROFILE_FIELDS, |name| profile.get(name).map(String::as_str))
            }
            Self::Container { url, token, token_file } => {
                let token = token_file.as_deref().map(read_text).transpose()?.or(token.clone());
                let header = token.map(|token| ("authorization", token));
                parse_json(&send("GET", url, header.as_slice(), String::new())?)
            }
            Self::Instance { endpoint } => {
                let root = format!("{}/latest", endpoint.trim_end_matches('/'));
                let lifetime = ("x-aws-ec2-metadata-token-ttl-seconds", "60".to_owned());
                let token = send("PUT", &format!("{root}/api/token"), &[lifetime], String::new())?;
                let token = [("x-aws-ec2-metadata-token", token.text().trim().to_owned())];

                let roles_url = format!("{root}/meta-data/iam/security-credentials/");
                let roles = send("GET", &roles_url, &token, String::new())?;
                let role = roles.text().lines().next().unwrap_or_default();
                parse_json(&send("GET", &format!("{roles_url}{role}"), &token, String::new())?)
            }
        }
    }
}

pub(crate) fn aws_endpoint(service: &str, region: &str) -> String {
    let country = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{country}")
}

fn is_local(url: &Url) -> bool {
    url.host().is_some_and(|host| match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback() || address.is_link_local(),
        Host::Ipv6(address) => address.is_loopback() || address.is_unique_local(),
    })
}

fn parse_json(response: &Response) -> Fetched {
    let json: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    parse(&JSON_FIELDS, |name| json[name].as_str())
}

fn parse<'a>(names: &FieldNames, field: impl Fn(&'static str) -> Option<&'a str>) -> Fetched {
    let required = |name| field(name).ok_or(CredentialsError::MissingField(name));
    let credentials =
        credentials(required(names.key)?, required(names.secret)?, field(names.token));
    let expiry = field("Expiration").and_then(|text| text.parse().ok());
    Ok((credentials, expiry))
}

/// An empty token is left out, because it would be signed and sent.
fn credentials(key: &str, secret: &str, token: Option<&str>) -> Credentials {
    match token {
        None | Some("") => Credentials::new(key, secret),
        Some(token) => Credentials::new_with_token(key, secret, token),
    }
}

/// Returns the region of the selected profile.
pub(crate) fn profile_region(variable: Lookup<'_>) -> Option<String> {
    read_profile(&profile_files(variable)).ok()?.remove("region")
}

/// Returns the shared files. Only `config` puts `profile` before the name of a section.
fn profile_files(variable: Lookup<'_>) -> [ProfileFile; 2] {
    let name = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let section = if name == "default" { name.clone() } else { format!("profile {name}") };
    let path = |path_variable, file| {
        variable(path_variable)
            .or_else(|| Some(format!("{}/.aws/{file}", variable("HOME")?)))
            .unwrap_or_default()
    };

    [
        ProfileFile { path: path("AWS_CONFIG_FILE", "config"), section },
        ProfileFile { path: path("AWS_SHARED_CREDENTIALS_FILE", "credentials"), section: name },
    ]
}

/// Merges a profile's sections. The later file wins.
fn read_profile(files: &[ProfileFile]) -> Result<BTreeMap<String, String>, FileError> {
    let mut profile = BTreeMap::new();
    for ProfileFile { path, section } in files {
        if !std::path::Path::new(path).exists() {
            continue;
        }

        let mut is_inside = false;
        for line in read_text(path)?.lines().map(str::trim) {
            if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                is_inside = name.trim() == section;
            } else if is_inside && let Some((name, value)) = line.split_once('=') {
                // None of the values has spaces, so what follows one is a comment.
                let value = value.split_whitespace().next().unwrap_or_default();
                profile.insert(name.trim().to_ascii_lowercase(), value.to_owned());
            }
        }
    }
    Ok(profile)
}

fn read_text(path: &str) -> Result<String, FileError> {
    let bytes = std::fs::read(path).map_err(|error| FileError::new(path, error))?;
    let text =
        millrace_text::decode::decode(&bytes).map_err(|error| FileError::new(path, error))?;
    Ok(text.trim().to_owned())
}
