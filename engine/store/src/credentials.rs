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
use crate::http::{Http, Response};

/// Credentials are renewed after half their lifetime, within these limits.
const RENEWAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(15));

/// The entries of a profile that select an identity which this client cannot assume.
const UNSUPPORTED: [&str; 5] =
    ["role_arn", "credential_process", "sso_session", "sso_start_url", "login_session"];

enum Source {
    Static(Credentials),
    WebIdentity {
        endpoint: String,
        role: String,
        session: String,
        token_file: String,
    },
    /// The paths of the shared files, each with the name of the profile's section in it.
    Profile([(String, String); 2]),
    Container {
        url: String,
        token: Option<String>,
        token_file: Option<String>,
    },
    Instance {
        endpoint: String,
    },
}

type Fetched = Result<(Credentials, Option<Timestamp>), String>;

pub(crate) struct Provider {
    source: Source,
    /// The latest credentials or the reason that there are none, and when to fetch them again.
    current: Mutex<(Fetched, Instant)>,
}

impl Provider {
    pub(crate) fn new(
        setting: Lookup<'_>,
        variable: Lookup<'_>,
        region: &str,
    ) -> Result<Self, String> {
        let current = Mutex::new((Err(String::new()), Instant::now()));
        Ok(Self { source: Source::find(setting, variable, region)?, current })
    }

    /// Returns whether the source identifies this machine by its connection, which therefore must
    /// not pass a proxy.
    pub(crate) const fn is_local(&self) -> bool {
        !matches!(self.source, Source::WebIdentity { .. })
    }

    /// Returns the credentials. If a renewal fails, the old ones serve until they expire.
    pub(crate) fn get(&self, http: &Http) -> Result<Credentials, String> {
        let mut guard = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let (current, renew_at) = &mut *guard;
        if Instant::now() >= *renew_at {
            let fetched = self.source.fetch(http);
            let pause = lifetime(&fetched).max(lifetime(current).min(RENEWAL.1) / 30) / 2;
            *renew_at = Instant::now() + pause.clamp(RENEWAL.0, RENEWAL.1);
            if fetched.is_ok() || lifetime(current).is_zero() {
                *current = fetched;
            }
        }
        let name = self.name();
        current
            .clone()
            .map(|it| it.0)
            .map_err(|why| format!("cannot get credentials from {name}: {why}"))
    }

    /// Renews the credentials soon, because the store has rejected them.
    pub(crate) fn on_rejected(&self) {
        let renew_at = &mut self.current.lock().unwrap_or_else(PoisonError::into_inner).1;
        *renew_at = (Instant::now() + RENEWAL.0).min(*renew_at);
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

fn lifetime(fetched: &Fetched) -> Duration {
    let left = |at: Timestamp| Timestamp::now().duration_until(at).try_into().unwrap_or_default();
    fetched.as_ref().map_or(Duration::ZERO, |(_, expiry)| expiry.map_or(Duration::MAX, left))
}

impl Source {
    fn find(setting: Lookup<'_>, variable: Lookup<'_>, region: &str) -> Result<Self, String> {
        for (lookup, key, secret, token) in [
            (setting, "millrace.tier.s3.access.key.id", "millrace.tier.s3.secret.access.key", None),
            (variable, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", variable("AWS_SESSION_TOKEN")),
        ] {
            match (lookup(key), lookup(secret)) {
                (Some(key), Some(secret)) => {
                    return Ok(Self::Static(credentials(&key, &secret, token.as_deref())));
                }
                (None, None) => {}
                _ => return Err(format!("{key} and {secret} must be set together")),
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
            return Err(format!(
                "the AWS profile uses {name}, which is not supported; use keys, a web identity or the machine's role"
            ));
        }
        if variable("AWS_PROFILE").is_some() || profile.contains_key("aws_access_key_id") {
            return Ok(Self::Profile(files));
        }
        let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            .map(|it| format!("http://169.254.170.2{it}"));
        if let Some(url) = relative.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
            if !Url::parse(&url).is_ok_and(|url| url.scheme() == "https" || is_local(&url)) {
                return Err(
                    "the container credentials URI must use https or a local address".to_owned()
                );
            }
            let token_file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
            return Ok(Self::Container {
                url,
                token: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
                token_file,
            });
        }
        if variable("AWS_EC2_METADATA_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true")) {
            return Err(
                "there are no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                    .to_owned(),
            );
        }
        let endpoint = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        Ok(Self::Instance {
            endpoint: endpoint.unwrap_or_else(|| "http://169.254.169.254".to_owned()),
        })
    }

    /// Files are read again each time, because their owners rotate them.
    fn fetch(&self, http: &Http) -> Fetched {
        let send = |method, url: &str, headers: &[(&str, String)], body: String| {
            let response = http.send(method, url, headers, &[body.into()])?;
            if response.status == 200 { Ok(response) } else { Err(response.failure()) }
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
                let kind = ("content-type", "application/x-www-form-urlencoded".to_owned());
                let response = send("POST", endpoint, &[kind], form)?;
                parse(["AccessKeyId", "SecretAccessKey", "SessionToken"], |name| {
                    response.elements(name).next()
                })
            }
            Self::Profile(files) => {
                let profile = read_profile(files)?;
                parse(["aws_access_key_id", "aws_secret_access_key", "aws_session_token"], |name| {
                    profile.get(name).map(String::as_str)
                })
            }
            Self::Container { url, token, token_file } => {
                let token = token_file.as_deref().map(read_text).transpose()?.or(token.clone());
                parse_json(&send(
                    "GET",
                    url,
                    token.map(|it| ("authorization", it)).as_slice(),
                    String::new(),
                )?)
            }
            Self::Instance { endpoint } => {
                let root = format!("{}/latest", endpoint.trim_end_matches('/'));
                let lifetime = ("x-aws-ec2-metadata-token-ttl-seconds", "60".to_owned());
                let token = send("PUT", &format!("{root}/api/token"), &[lifetime], String::new())?;
                let token = [("x-aws-ec2-metadata-token", token.text().trim().to_owned())];
                let get = |role: &str| {
                    send(
                        "GET",
                        &format!("{root}/meta-data/iam/security-credentials/{role}"),
                        &token,
                        String::new(),
                    )
                };
                parse_json(&get(get("")?.text().lines().next().unwrap_or_default())?)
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
    parse(["AccessKeyId", "SecretAccessKey", "Token"], |name| json[name].as_str())
}

fn parse<'a>(
    [key, secret, token]: [&'static str; 3],
    field: impl Fn(&'static str) -> Option<&'a str>,
) -> Fetched {
    let required = |name| field(name).ok_or_else(|| format!("{name} is missing"));
    let credentials = credentials(required(key)?, required(secret)?, field(token));
    Ok((credentials, field("Expiration").and_then(|it| it.parse().ok())))
}

/// An empty token is left out, because the library would sign and send it.
fn credentials(key: &str, secret: &str, token: Option<&str>) -> Credentials {
    token.filter(|it| !it.is_empty()).map_or_else(
        || Credentials::new(key, secret),
        |token| Credentials::new_with_token(key, secret, token),
    )
}

/// Returns the region of the selected profile.
pub(crate) fn profile_region(variable: Lookup<'_>) -> Option<String> {
    read_profile(&profile_files(variable)).ok()?.remove("region")
}

fn profile_files(variable: Lookup<'_>) -> [(String, String); 2] {
    let name = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let section = if name == "default" { name.clone() } else { format!("profile {name}") };
    let path = |own, file| {
        variable(own)
            .or_else(|| Some(format!("{}/.aws/{file}", variable("HOME")?)))
            .unwrap_or_default()
    };
    [
        (path("AWS_CONFIG_FILE", "config"), section),
        (path("AWS_SHARED_CREDENTIALS_FILE", "credentials"), name),
    ]
}

/// Merges a profile's sections. The later file wins.
fn read_profile(files: &[(String, String)]) -> Result<BTreeMap<String, String>, String> {
    let mut profile = BTreeMap::new();
    for (path, section) in files.iter().filter(|(path, _)| std::path::Path::new(path).exists()) {
        let mut is_inside = false;
        for line in read_text(path)?.lines().map(str::trim) {
            if let Some((name, _)) = line.strip_prefix('[').and_then(|it| it.split_once(']')) {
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

fn read_text(path: &str) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    let text =
        millrace_properties::decode::decode(&bytes).map_err(|why| format!("{path}: {why}"))?;
    Ok(text.trim().to_owned())
}
