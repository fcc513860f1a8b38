//! AWS Signature Version 4 in the `Authorization` header.
//!
//! `rusty-s3` can only put a signature into the URL, which a bucket's policy may forbid.

use std::fmt::Write as _;

use jiff::Timestamp;
use ring::{digest, hmac};
use rusty_s3::Credentials;
use url::{Position, Url};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// This replaces the hash of the body, which would cost another pass over every uploaded byte.
pub(crate) const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

/// The names are in lower case, and none is repeated.
pub(crate) type Headers = Vec<(&'static str, String)>;

pub(crate) struct Signer<'a> {
    pub credentials: &'a Credentials,
    pub region: &'a str,
    pub time: Timestamp,
    pub payload_hash: &'a str,
}

impl Signer<'_> {
    /// Adds the headers that authenticate a request. In `url`, all reserved characters must be
    /// percent-encoded and the parameters sorted, as `rusty-s3` does.
    pub(crate) fn sign(&self, method: &str, url: &Url, headers: &mut Headers) {
        let time = self.time.strftime("%Y%m%dT%H%M%SZ").to_string();
        headers.push(("host", url[Position::BeforeHost..Position::AfterPort].to_owned()));
        headers.push(("x-amz-content-sha256", self.payload_hash.to_owned()));
        headers.push(("x-amz-date", time.clone()));
        if let Some(token) = self.credentials.token() {
            headers.push(("x-amz-security-token", token.to_owned()));
        }
        headers.sort_unstable();

        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let mut request =
            format!("{method}\n{}\n{}\n", url.path(), url.query().unwrap_or_default());
        for (name, value) in &*headers {
            let words: Vec<_> = value.split_ascii_whitespace().collect();
            let _ = writeln!(request, "{name}:{}", words.join(" "));
        }
        let _ = write!(request, "\n{names}\n{}", self.payload_hash);

        let scope = format!("{}/{}/s3/aws4_request", self.time.strftime("%Y%m%d"), self.region);
        let secret = format!("AWS4{}", self.credentials.secret()).into_bytes();
        let key = scope.split('/').fold(secret, |key, part| mac(&key, part));

        let request_hash = hex(digest::digest(&digest::SHA256, request.as_bytes()).as_ref());
        let signature = hex(&mac(&key, &format!("{ALGORITHM}\n{time}\n{scope}\n{request_hash}")));
        let authorization = format!(
            "{ALGORITHM} Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
            self.credentials.key()
        );
        headers.push(("authorization", authorization));
    }
}

fn mac(key: &[u8], message: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message.as_bytes()).as_ref().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys and the results are Amazon's published examples. Nothing is sent.
    #[test]
    fn signatures_match_the_examples_of_the_s3_reference() {
        let signer = Signer {
            credentials: &Credentials::new("KEY", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"),
            region: "us-east-1",
            time: "2013-05-24T00:00:00Z".parse().unwrap(),
            payload_hash: &hex(digest::digest(&digest::SHA256, b"").as_ref()),
        };

        for (target, mut headers, expected) in [
            (
                "test.txt",
                vec![("range", "bytes=0-9".to_owned())],
                "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            ),
            (
                "?max-keys=2&prefix=J",
                Vec::new(),
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
        ] {
            let url = format!("https://examplebucket.s3.amazonaws.com/{target}").parse().unwrap();
            signer.sign("GET", &url, &mut headers);
            assert!(headers.last().unwrap().1.ends_with(expected), "{headers:?}");
        }
    }
}
