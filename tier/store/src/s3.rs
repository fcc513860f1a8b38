//! The S3 client. `rusty-s3` builds the requests, and `ureq` sends them.
//!
//! The body of an error response can quote the signed request, so only its code may reach a log.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use jiff::{SignedDuration, Timestamp};
use millrace_io::StoreErrorKind::{ConditionFailed, NotFound, Rejected, Unavailable};
use millrace_io::{Condition, StoreAction, StoreError, StoreRequest, StoreResponse, StoreResult};
use rusty_s3::actions::{ListObjectsV2, ObjectIdentifier};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use url::Url;

use crate::Lookup;
use crate::credentials::{Provider, aws_endpoint, profile_region};
use crate::error::ConfigError;
use crate::http::{self, Http, Response};
use crate::signature::{Headers, Signer, UNSIGNED_PAYLOAD};

/// A larger difference from the store's clock is corrected, in seconds.
const SKEW_MAX: i64 = 120;
/// A retry can succeed after these errors in the body of a response with status 200.
const TRANSIENT_CODES: [&str; 5] =
    ["InternalError", "OperationAborted", "RequestTimeout", "ServiceUnavailable", "SlowDown"];
pub(crate) const ENCRYPTION: &str = "millrace.tier.s3.encryption";
pub(crate) const KMS_KEY: &str = "millrace.tier.s3.encryption.kms.key.id";

/// The position at which a listing of uploads continues. A store may use only one of the parts.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct UploadMarker {
    key: Option<String>,
    id: Option<String>,
}

pub(crate) struct S3 {
    bucket: Bucket,
    /// The prefix of all keys. It is empty or ends in a slash.
    prefix: String,
    has_checksums: bool,
    /// The headers that request server-side encryption of a new object.
    encryption: Headers,
    /// Whether `If-Match` needs the ETag without its quotes. The first success decides.
    unquotes_etags: OnceLock<bool>,
    http: Http,
    /// The client for the source of the credentials.
    credentials_http: Http,
    credentials: Provider,
    /// The store's clock minus this machine's, in seconds.
    skew: AtomicI64,
}

impl S3 {
    pub(crate) fn new(
        name: &str,
        prefix: &str,
        setting: Lookup<'_>,
        variable: Lookup<'_>,
    ) -> Result<Self, ConfigError> {
        let configured = |name: &str, variables: &[&str]| {
            setting(name).or_else(|| variables.iter().find_map(|name| variable(name)))
        };

        let region = configured("millrace.tier.s3.region", &["AWS_REGION", "AWS_DEFAULT_REGION"])
            .or_else(|| profile_region(variable));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());

        let endpoint =
            configured("millrace.tier.s3.endpoint", &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let style = match configured("millrace.tier.s3.addressing", &[]).as_deref() {
            Some("virtual") => UrlStyle::VirtualHost,
            // A name with dots does not match Amazon's wildcard certificate.
            None | Some("auto") if endpoint.is_none() && !name.contains('.') => {
                UrlStyle::VirtualHost
            }
            None | Some("auto" | "path") => UrlStyle::Path,
            Some(_) => return Err(ConfigError::InvalidAddressing),
        };

        let url = Url::parse(&endpoint.unwrap_or_else(|| aws_endpoint("s3", &region))).ok();
        let url = url.filter(|url| url.username().is_empty() && url.password().is_none());
        let bucket =
            url.and_then(|url| Bucket::new(url, style, name.to_owned(), region.clone()).ok());

        let credentials = Provider::new(setting, variable, &region)?;
        let authority = configured("millrace.tier.s3.ca.location", &["AWS_CA_BUNDLE"]);
        let proxy = http::proxy(setting)?;
        let bypasses_proxy = proxy.is_some() && credentials.is_local();
        let http = Http::new(authority.as_deref(), proxy)?;
        let credentials_http =
            if bypasses_proxy { Http::new(authority.as_deref(), None)? } else { http.clone() };

        Ok(Self {
            bucket: bucket.ok_or(ConfigError::InvalidEndpoint)?,
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            has_checksums: configured("millrace.tier.s3.checksums", &[])
                .is_none_or(|value| !value.eq_ignore_ascii_case("false")),
            encryption: encryption(setting)?,
            unquotes_etags: OnceLock::new(),
            http,
            credentials_http,
            credentials,
            skew: AtomicI64::new(0),
        })
    }

    pub(crate) fn execute(&self, StoreRequest { key, action }: StoreRequest) -> StoreResult {
        let credentials = self.credentials.get(&self.credentials_http).map_err(|error| {
            let source = self.credentials.name();
            Rejected.because(format!("cannot get credentials from {source}: {error}"))
        })?;
        let key = &format!("{}{key}", self.prefix);

        match action {
            StoreAction::Get(range) => self.get(&credentials, key, range),
            StoreAction::Put(body, Condition::Version(version)) => {
                self.replace(&credentials, key, &body, &version)
            }
            StoreAction::Put(body, condition) => self.put(&credentials, key, &body, condition),
            StoreAction::DeleteMany(keys) => self.delete_many(&credentials, &keys),
            StoreAction::Delete => self.delete(&credentials, &self.bucket.delete_object(None, key)),
            StoreAction::List(token) => self.list(&credentials, key, token),
            StoreAction::BeginUpload => self.begin_upload(&credentials, key),
            StoreAction::PutPart { upload, number, body, .. } => {
                self.put_part(&credentials, key, &upload, number, &body)
            }
            StoreAction::CompleteUpload(upload, receipts) => {
                self.complete_upload(&credentials, key, &upload, &receipts)
            }
            StoreAction::AbortUpload(upload) => {
                self.delete(&credentials, &self.bucket.abort_multipart_upload(None, key, &upload))
            }
            StoreAction::ListUploads => self.list_uploads(&credentials, key),
        }
    }

    fn put(
        &self,
        user: &Credentials,
        key: &str,
        body: &[Bytes],
        condition: Condition,
    ) -> StoreResult {
        let mut headers = self.checksum(body);
        headers.extend_from_slice(&self.encryption);
        match condition {
            Condition::None => {}
            Condition::Absent => headers.push(("if-none-match", "*".to_owned())),
            Condition::Version(version) => headers.push(("if-match", version)),
        }

        match self.send(user, &self.bucket.put_object(None, key), headers, body) {
            // S3 responds with 404 to `If-Match` if the object does not exist.
            Err(error) if error.kind == NotFound => Err(ConditionFailed.because(error.message)),
            response => etag(&response?).map(StoreResponse::Tag),
        }
    }

    /// Replaces one version of an object. Some stores return an ETag in quotes, but match it only
    /// without them.
    fn replace(&self, user: &Credentials, key: &str, body: &[Bytes], version: &str) -> StoreResult {
        let attempt = |unquotes: bool| {
            let tag = if unquotes { version.trim_matches('"') } else { version };
            let response = self.put(user, key, body, Condition::Version(tag.to_owned()))?;
            self.unquotes_etags.get_or_init(|| unquotes);
            StoreResult::Ok(response)
        };
        if let Some(&unquotes) = self.unquotes_etags.get() {
            return attempt(unquotes);
        }

        let with_quotes = || attempt(false);
        let without_quotes = || attempt(true);
        let result = with_quotes();
        let has_failed = result.as_ref().is_err_and(|error| error.kind == ConditionFailed);
        if !has_failed || !version.starts_with('"') {
            return result;
        }

        // Another store may ignore an unquoted condition, so the version is compared first.
        match self.get(user, key, None) {
            Ok(StoreResponse::Object(_, current)) if current == version => without_quotes(),
            Err(error) if error.kind != NotFound => Err(error),
            _ => result,
        }
    }

    fn begin_upload(&self, user: &Credentials, key: &str) -> StoreResult {
        let mut headers = Headers::new();
        if self.has_checksums {
            headers.push(("x-amz-checksum-algorithm", "CRC32C".to_owned()));
        }
        headers.extend_from_slice(&self.encryption);

        let response =
            self.send(user, &self.bucket.create_multipart_upload(None, key), headers, &[])?;
        let id = response.values("UploadId").next().ok_or_else(|| unexpected(&response))?;
        Ok(StoreResponse::Tag(id))
    }

    /// Uploads a part. Its receipt is the XML element that names it when the upload is completed.
    fn put_part(
        &self,
        user: &Credentials,
        key: &str,
        upload: &str,
        number: u16,
        body: &[Bytes],
    ) -> StoreResult {
        let headers = self.checksum(body);
        let mut receipt = format!("<PartNumber>{number}</PartNumber>");
        for (_, checksum) in &headers {
            let _ = write!(receipt, "<ChecksumCRC32C>{checksum}</ChecksumCRC32C>");
        }

        let action = self.bucket.upload_part(None, key, number, upload);
        let tag = etag(&self.send(user, &action, headers, body)?)?;
        Ok(StoreResponse::Tag(format!("<Part>{receipt}<ETag>{tag}</ETag></Part>")))
    }

    fn complete_upload(
        &self,
        user: &Credentials,
        key: &str,
        upload: &str,
        receipts: &[String],
    ) -> StoreResult {
        // The library's body has no checksums.
        let body =
            format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", receipts.concat());
        let action = self.bucket.complete_multipart_upload(None, key, upload, std::iter::empty());
        let response = self.send(user, &action, Vec::new(), &[body.into()])?;

        // The status is sent before the work is done, so an error can follow a 200.
        let is_complete = response.code().is_none() && response.elements("ETag").next().is_some();
        if is_complete { Ok(StoreResponse::Done) } else { Err(unexpected(&response)) }
    }

    /// Sends a deletion, which also succeeds if the object or the upload does not exist.
    fn delete<'a>(&self, user: &Credentials, action: &impl S3Action<'a>) -> StoreResult {
        match self.send(user, action, Vec::new(), &[]) {
            Err(error) if error.kind != NotFound => Err(error),
            _ => Ok(StoreResponse::Done),
        }
    }

    fn delete_many(&self, user: &Credentials, keys: &[String]) -> StoreResult {
        let objects: Vec<_> =
            keys.iter().map(|key| ObjectIdentifier::new(format!("{}{key}", self.prefix))).collect();
        let mut action = self.bucket.delete_objects(None, objects.iter());
        action.set_quiet(true);

        // XML cannot represent most control characters. Such objects must be deleted one at a time.
        let (body, digest) = action.clone().body_with_md5().map_err(|error| {
            Rejected.because(format!("a key cannot be part of a bulk deletion ({error})"))
        })?;
        let response = self.send(user, &action, vec![("content-md5", digest)], &[body.into()])?;

        // The status is 200 even if some keys fail.
        let failures: Vec<_> =
            response.elements("Code").filter(|code| *code != "NoSuchKey").collect();
        if failures.is_empty() && response.text().contains("<DeleteResult") {
            return Ok(StoreResponse::Done);
        }

        // A response with neither a result nor an error comes from a store without bulk deletion.
        let is_transient =
            !failures.is_empty() && failures.iter().all(|code| TRANSIENT_CODES.contains(code));
        let kind = if is_transient { Unavailable } else { Rejected };
        Err(kind.because(format!("the store has not deleted all objects ({})", response.failure())))
    }

    /// Reads an object or a range of it. Only a whole object is returned with its version.
    fn get(&self, user: &Credentials, key: &str, range: Option<Range<u64>>) -> StoreResult {
        let header = range
            .as_ref()
            .map(|range| ("range", format!("bytes={}-{}", range.start, range.end - 1)));
        let response =
            self.send(user, &self.bucket.get_object(None, key), Vec::from_iter(header), &[])?;

        let starts_at = |start| {
            response
                .header("content-range")
                .is_some_and(|header| header.starts_with(&format!("bytes {start}-")))
        };
        let version = match (range, response.status) {
            (None, 200) => etag(&response)?,
            (Some(range), 206) if starts_at(range.start) => String::new(),
            // The object is too short, which the caller reports as corruption.
            (Some(_), 416) => return Ok(StoreResponse::Object(Bytes::new(), String::new())),
            _ => {
                return Err(
                    Rejected.because("the store returned another range than the requested one")
                );
            }
        };
        Ok(StoreResponse::Object(response.body, version))
    }

    fn list(&self, user: &Credentials, prefix: &str, token: Option<String>) -> StoreResult {
        let mut action = self.bucket.list_objects_v2(None);
        action.with_prefix(prefix);
        if let Some(token) = token {
            action.with_continuation_token(token);
        }

        let response = self.send(user, &action, Vec::new(), &[])?;
        let page =
            ListObjectsV2::parse_response(response.xml()).map_err(|_| unexpected(&response))?;
        let keys = page.contents.iter().filter_map(|object| self.relative(prefix, &object.key));
        Ok(StoreResponse::Keys(keys.collect(), page.next_continuation_token))
    }

    fn list_uploads(&self, user: &Credentials, prefix: &str) -> StoreResult {
        let mut requested_prefix = prefix;
        let mut page = self.upload_page(user, prefix, None)?;
        if page.header("server") == Some("MinIO") {
            // MinIO takes a prefix for a whole key. A policy may forbid listing the whole bucket.
            match self.upload_page(user, "", None) {
                Ok(whole_bucket) => {
                    requested_prefix = "";
                    page = whole_bucket;
                }
                Err(error) if error.kind == Unavailable => return Err(error),
                Err(_) => {}
            }
        }

        let mut uploads = Vec::new();
        let mut seen_markers = BTreeSet::new();
        loop {
            let listed = page.values("Key").zip(page.values("UploadId"));
            uploads.extend(listed.filter_map(|(key, id)| Some((self.relative(prefix, &key)?, id))));
            if page.elements("IsTruncated").next() != Some("true") {
                return Ok(StoreResponse::Uploads(uploads));
            }

            let marker = UploadMarker {
                key: page.values("NextKeyMarker").next(),
                id: page.values("NextUploadIdMarker").next(),
            };
            if !seen_markers.insert(marker.clone()) {
                return Err(Rejected.because("the store's listing of uploads never ends"));
            }
            page = self.upload_page(user, requested_prefix, Some(marker))?;
        }
    }

    fn upload_page(
        &self,
        user: &Credentials,
        prefix: &str,
        after: Option<UploadMarker>,
    ) -> Result<Response, StoreError> {
        // The library has no such action. It is a GET of the bucket.
        let mut action = self.bucket.get_object(None, "");
        action.query_mut().insert("uploads", "");
        action.query_mut().insert("prefix", prefix);

        let after = after.unwrap_or_default();
        if let Some(key) = after.key {
            action.query_mut().insert("key-marker", key);
        }
        if let Some(id) = after.id {
            action.query_mut().insert("upload-id-marker", id);
        }

        let page = self.send(user, &action, Vec::new(), &[])?;
        if page.code().is_some() { Err(unexpected(&page)) } else { Ok(page) }
    }

    /// Returns a listed key without the store's prefix. Listed keys may be deleted, so one outside
    /// the `listed` prefix is dropped.
    fn relative(&self, listed: &str, key: &str) -> Option<String> {
        if !key.starts_with(listed) {
            return None;
        }
        key.strip_prefix(&self.prefix).map(str::to_owned)
    }

    fn checksum(&self, body: &[Bytes]) -> Headers {
        if !self.has_checksums {
            return Headers::new();
        }

        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        for bytes in body {
            digest.update(bytes);
        }
        // The digest has 64 bits, of which a CRC-32 uses the lower half.
        vec![("x-amz-checksum-crc32c", STANDARD.encode(&digest.finalize().to_be_bytes()[4..]))]
    }

    /// Signs and sends a request. Status 416 is returned as a response, for `get` to interpret.
    fn send<'a, A: S3Action<'a>>(
        &self,
        user: &Credentials,
        action: &A,
        mut headers: Headers,
        body: &[Bytes],
    ) -> Result<Response, StoreError> {
        let skew = self.skew.load(Ordering::Relaxed);
        let time =
            Timestamp::now().checked_add(SignedDuration::from_secs(skew)).unwrap_or_default();

        // The action has no credentials, so this only builds its URL.
        let url = action.sign_with_time(Duration::ZERO, &time);
        let region = self.bucket.region();
        let signer = Signer { credentials: user, region, time, payload_hash: UNSIGNED_PAYLOAD };
        signer.sign(A::METHOD.to_str(), &url, &mut headers);

        let response = self.http.send(A::METHOD.to_str(), url.as_str(), &headers, body);
        let response = response
            .map_err(|error| Unavailable.because(format!("{}: {error}", self.bucket.base_url())))?;
        if matches!(response.status, 200..300 | 416) {
            Ok(response)
        } else {
            let is_write = matches!(A::METHOD.to_str(), "PUT" | "POST");
            Err(self.error(&response, skew, is_write))
        }
    }

    /// Classifies the response to a request that was signed with `skew`, and names the remedy. It
    /// also corrects the clock skew, or schedules the renewal of rejected credentials.
    fn error(&self, response: &Response, skew: i64, is_write: bool) -> StoreError {
        let date = response
            .header("date")
            .and_then(|date| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date).ok());
        let actual_skew = date.map_or(skew, |date| date.as_second() - Timestamp::now().as_second());

        let name = self.bucket.name();
        let source = self.credentials.name();
        let (kind, cause) = match (response.status, response.code().unwrap_or_default()) {
            (_, "NoSuchBucket") => (Rejected, format!("the bucket {name} does not exist")),
            // Any other 404 may come from a proxy, and says nothing about the object.
            (404, "NoSuchKey" | "NoSuchUpload") => (NotFound, "it does not exist".to_owned()),
            (412, _) => (ConditionFailed, "another writer came first".to_owned()),
            (_, "InvalidObjectState") => (
                Rejected,
                "it is archived; move it back to a storage class with instant access".to_owned(),
            ),
            (400 | 403, code) if code.starts_with("KMS.") => {
                let kind = if code.contains("Throttling") { Unavailable } else { Rejected };
                (kind, "the store cannot use its KMS key".to_owned())
            }
            (403, _) if (actual_skew - skew).abs() > SKEW_MAX => {
                self.skew.store(actual_skew, Ordering::Relaxed);
                (
                    Unavailable,
                    format!("this machine's clock differs from the store's by {actual_skew} s"),
                )
            }
            (301 | 307, _) | (_, "AuthorizationHeaderMalformed") => (
                Rejected,
                format!("the bucket {name} is in another region; set millrace.tier.s3.region"),
            ),
            (_, "ExpiredToken" | "TokenRefreshRequired") => {
                self.credentials.on_rejected();
                (Rejected, format!("the credentials from {source} have expired"))
            }
            (401 | 403, _) | (_, "InvalidToken") => {
                self.credentials.on_rejected();
                let mut cause = format!(
                    "the credentials from {source} are invalid or lack a permission on {name}"
                );
                if is_write && response.code() == Some("AccessDenied") {
                    let _ = write!(cause, ", or its policy demands another {ENCRYPTION}");
                }
                (Rejected, cause)
            }
            (408 | 409 | 429 | 500 | 502.., _) | (_, "RequestTimeout" | "BadDigest") => {
                (Unavailable, "the store is busy or failing".to_owned())
            }
            (400 | 501, _) if is_write => (Rejected, self.unsupported_write()),
            _ => (Rejected, format!("{} rejects the request", self.bucket.base_url())),
        };
        kind.because(format!("{cause} ({})", response.failure()))
    }

    /// Describes a rejected write by the optional features that it has used.
    fn unsupported_write(&self) -> String {
        let mut cause = format!("{} rejects the write", self.bucket.base_url());
        if self.has_checksums {
            cause += "; if it supports no checksums, set millrace.tier.s3.checksums=false";
        }
        if !self.encryption.is_empty() {
            let _ = write!(cause, "; check that it supports {ENCRYPTION}");
        }
        cause
    }
}

/// Returns the headers for the configured server-side encryption.
fn encryption(setting: Lookup<'_>) -> Result<Headers, ConfigError> {
    let algorithm = setting(ENCRYPTION).filter(|name| name != "default");
    let key = setting(KMS_KEY);
    match algorithm.as_deref() {
        None | Some("AES256") if key.is_some() => return Err(ConfigError::KeyWithoutKms),
        None | Some("AES256" | "aws:kms" | "aws:kms:dsse") => {}
        Some(_) => return Err(ConfigError::InvalidEncryption),
    }

    let mut headers = Headers::new();
    headers.extend(algorithm.map(|name| ("x-amz-server-side-encryption", name)));
    headers.extend(key.map(|id| ("x-amz-server-side-encryption-aws-kms-key-id", id)));
    Ok(headers)
}

fn etag(response: &Response) -> Result<String, StoreError> {
    response.header("etag").map(str::to_owned).ok_or_else(|| unexpected(response))
}

fn unexpected(response: &Response) -> StoreError {
    Unavailable.because(format!("the store's response is incomplete ({})", response.failure()))
}

#[cfg(test)]
mod tests {
    use super::S3;

    /// It only builds URLs, and sends nothing.
    #[test]
    fn the_bucket_is_in_the_path_or_in_the_host_name() {
        for (addressing, url) in
            [("auto", "http://localhost:1/logs/"), ("virtual", "http://logs.localhost:1/")]
        {
            let setting = |name: &str| match name.trim_start_matches("millrace.tier.s3.") {
                "endpoint" => Some("http://localhost:1".to_owned()),
                // The keys only have to be set, so any value serves.
                "addressing" | "access.key.id" | "secret.access.key" => Some(addressing.to_owned()),
                _ => None,
            };
            assert_eq!(
                S3::new("logs", "", &setting, &|_| None).unwrap().bucket.base_url().as_str(),
                url
            );
        }
    }
}
