//! The S3 client's credentials and its handling of errors.

use millrace_io::Condition;
use millrace_io::StoreAction::{
    BeginUpload, CompleteUpload, Delete, DeleteMany, Get, List, ListUploads, Put,
};
use millrace_io::StoreErrorKind::{ConditionFailed, NotFound, Rejected, Unavailable};
use millrace_io::StoreResponse::{Done, Keys, Tag, Uploads};
use millrace_store::{Client, URL};

use crate::mock::{Mock, wait_until};
use crate::{call, open};

const KEYS: [(&str, &str); 3] = [
    ("AWS_ACCESS_KEY_ID", "KEY"),
    ("AWS_SECRET_ACCESS_KEY", "SECRET"),
    ("AWS_SESSION_TOKEN", "TOKEN"),
];

fn client(s3: &Mock, settings: &[(&str, &str)]) -> Client {
    open(&[&[(URL, "s3://bucket/prefix/"), ("AWS_ENDPOINT_URL_S3", &s3.url)], settings].concat())
        .expect("the settings are valid")
}

/// Asserts that requests are signed with each of `keys` in turn, and returns the last request.
fn assert_signs_with(values: &[(&str, &str)], keys: &[&str]) -> String {
    let s3 = Mock::start(|_| ("200 OK", String::new()));
    let store = client(&s3, values);
    for key in keys {
        wait_until(|| {
            call(&store, "a", Delete).expect("the request succeeds");
            s3.last_request().contains(&format!("AWS4-HMAC-SHA256 Credential={key}/"))
        });
    }
    s3.last_request()
}

/// Returns credentials that have just expired, with a new key each time.
fn temporary(count: &mut u32) -> String {
    *count += 1;
    format!(
        r#"{{"AccessKeyId":"KEY{count}","SecretAccessKey":"s","Token":"TOKEN","Expiration":"{}"}}"#,
        jiff::Timestamp::now()
    )
}

fn file(content: &str) -> (tempfile::NamedTempFile, String) {
    let file = tempfile::NamedTempFile::new().expect("a file is created");
    std::fs::write(&file, content).expect("it is written");
    let path = file.path().display().to_string();
    (file, path)
}

#[test]
fn settings_come_before_the_environment() {
    let request = assert_signs_with(&KEYS, &["KEY"]);
    assert!(
        request.starts_with("DELETE /bucket/prefix/a ")
            && request.contains("x-amz-security-token: TOKEN")
    );

    let own =
        [("millrace.tier.s3.access.key.id", "OWN"), ("millrace.tier.s3.secret.access.key", "s")];
    assert!(!assert_signs_with(&[&own[..], &KEYS].concat(), &["OWN"]).contains("security-token"));
}

#[test]
fn profile_may_have_byte_order_mark_crlf_and_comments() {
    let (_keys, keys) = file(
        "\u{feff}[work] # mine\r\naws_access_key_id = WORK ; new\r\naws_secret_access_key=s\r\n[default]\r\naws_access_key_id=OTHER",
    );
    let (_config, config) = file("[profile work]\nregion = eu-west-1\n");
    let values = [
        ("AWS_PROFILE", "work"),
        ("AWS_SHARED_CREDENTIALS_FILE", &keys),
        ("AWS_CONFIG_FILE", &config),
    ];

    assert!(assert_signs_with(&values, &["WORK"]).contains("eu-west-1"));
}

#[test]
fn an_unsupported_profile_does_not_fall_back_to_another_identity() {
    for name in ["role_arn", "credential_process", "sso_session"] {
        let (_config, path) = file(&format!("[default]\n{name} = x\n"));
        let s3 = Mock::start(|_| ("200 OK", String::new()));
        let opened = open(&[
            (URL, "s3://bucket"),
            ("AWS_ENDPOINT_URL", &s3.url),
            ("AWS_CONFIG_FILE", &path),
        ]);
        assert!(opened.is_err_and(|error| error.contains(name)));
    }
}

#[test]
fn a_web_identity_is_renewed_with_the_rotated_token() {
    let (token, path) = file("a+1\n");
    let sts = Mock::start(move |request| {
        // The mock rotates the token, and returns credentials that expire at once.
        std::fs::write(&token, "b").unwrap();
        let key = if request.ends_with("WebIdentityToken=a%2B1") { "FIRST" } else { "SECOND" };
        let now = jiff::Timestamp::now();
        (
            "200 OK",
            format!(
                "<R><AccessKeyId>{key}</AccessKeyId><SecretAccessKey>s</SecretAccessKey><Expiration>{now}</Expiration></R>"
            ),
        )
    });
    let values = [
        ("AWS_ROLE_ARN", "arn:role"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &path),
        ("AWS_ENDPOINT_URL_STS", &sts.url),
    ];

    assert_signs_with(&values, &["FIRST", "SECOND"]);
    assert!(sts.last_request().contains("RoleArn=arn%3Arole"));
}

#[test]
fn container_credentials_are_renewed() {
    let (_token, path) = file("pod");
    let mut count = 0;
    let agent = Mock::start(move |_| ("200 OK", temporary(&mut count)));
    let values = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*agent.url),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &path),
    ];

    assert!(assert_signs_with(&values, &["KEY1", "KEY2"]).contains("x-amz-security-token: TOKEN"));
    assert!(agent.last_request().contains("authorization: pod"));
}

#[test]
fn instance_credentials_use_a_session_and_can_be_disabled() {
    let mut count = 0;
    let service = Mock::start(move |request| match request {
        _ if request.starts_with("PUT /latest/api/token ") => ("200 OK", "session".to_owned()),
        _ if !request.contains("x-aws-ec2-metadata-token: session") => ("401 No", String::new()),
        _ if request.contains("/security-credentials/role ") => ("200 OK", temporary(&mut count)),
        _ => ("200 OK", "role\n".to_owned()),
    });
    let endpoint = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*service.url);

    // The tests' `open` sets `AWS_EC2_METADATA_DISABLED` unless a value overrides it.
    let disabled = open(&[(URL, "s3://bucket"), ("AWS_ENDPOINT_URL", &service.url), endpoint]);
    assert!(disabled.is_err_and(|error| error.contains("no credentials")));

    assert_signs_with(&[endpoint, ("AWS_EC2_METADATA_DISABLED", "false")], &["KEY1", "KEY2"]);
}

#[test]
fn errors_name_their_cause_and_no_secret() {
    let replace = || Put(Vec::new(), Condition::Version("1".to_owned()));
    for (status, code, action, kind, expected) in [
        ("404 No", "NoSuchKey", Get(None), NotFound, "does not exist"),
        ("404 No", "", Get(None), Rejected, "HTTP 404"),
        ("404 No", "NoSuchKey", replace(), ConditionFailed, "does not exist"),
        ("409 No", "ConditionalRequestConflict", replace(), Unavailable, "Conflict"),
        ("400 No", "ExpiredToken", Get(None), Rejected, "have expired"),
        ("403 No", "SignatureDoesNotMatch", Delete, Rejected, "invalid"),
        ("400 No", "KMS.DisabledException", replace(), Rejected, "KMS.DisabledException"),
        ("403 No", "AccessDenied", replace(), Rejected, "millrace.tier.s3.encryption"),
        ("403 No", "InvalidObjectState", Get(None), Rejected, "archived"),
        ("501 No", "NotImplemented", replace(), Rejected, "millrace.tier.s3.checksums"),
        ("301 No", "PermanentRedirect", Delete, Rejected, "another region"),
        ("400 No", "AuthorizationHeaderMalformed", replace(), Rejected, "another region"),
        ("503 No", "SlowDown", Get(None), Unavailable, "SlowDown"),
        (
            "200 OK",
            "InternalError",
            CompleteUpload("1".to_owned(), Vec::new()),
            Unavailable,
            "InternalError",
        ),
        ("200 OK", "", Get(Some(5..9)), Rejected, "another range"),
    ] {
        let s3 = Mock::start(move |request| {
            (status, format!("<Error><Code>{code}</Code><Message>{request}</Message></Error>"))
        });

        let error = call(&client(&s3, &KEYS), "a", action).unwrap_err();
        assert!(error.kind == kind && error.message.contains(expected), "{error:?}");
        assert!(
            ["SECRET", "TOKEN", "X-Amz", "x-amz", "Signature="]
                .iter()
                .all(|secret| !error.message.contains(secret)),
            "{error:?}"
        );
    }
}

#[test]
fn a_wrong_clock_is_corrected() {
    let s3 = Mock::start(|request| {
        let is_right = request.contains("x-amz-date: 20200101T");
        let status =
            if is_right { "200 OK" } else { "403 No\r\ndate: Wed, 01 Jan 2020 12:00:00 GMT" };
        (status, String::new())
    });
    let store = client(&s3, &KEYS);

    // The first response supplies the store's date, with which the second request is signed.
    assert_eq!(call(&store, "a", Delete).unwrap_err().kind, Unavailable);
    call(&store, "a", Delete).unwrap();
}

#[test]
fn a_write_carries_its_checksum() {
    let s3 = Mock::start(|_| ("200 OK\r\netag: 1", String::new()));
    call(&client(&s3, &KEYS), "a", Put(vec!["1234".into(), "56789".into()], Condition::None))
        .unwrap();
    // This is the check value of CRC-32C, 0xe3069283.
    assert!(s3.last_request().contains("x-amz-checksum-crc32c: 4waSgw=="));
}

#[test]
fn an_invalid_url_is_rejected_without_being_quoted() {
    for url in [
        "",
        "bucket",
        "s3://",
        "file://relative",
        "s3://user:SECRET@bucket",
        "s3://bucket/../a",
        "s3://bucket//a",
        "s3://bucket/a b",
        "s3://bucket/a+b",
        "s3://bucket/é",
    ] {
        let error = millrace_store::Location::parse(url).unwrap_err().to_string();
        assert!(error.contains("must be") && !error.contains("SECRET"), "{url}");
    }
}

#[test]
fn boundary_values_in_a_response_fail_at_most_its_request() {
    const STATUSES: [&str; 8] = [
        "200 OK\r\netag: ",
        "200 OK\r\ncontent-length: 18446744073709551615",
        "206 Partial Content\r\ncontent-range: bytes 0-18446744073709551616/0",
        "403 Forbidden\r\ndate: Thu, 30 Dec 9999 00:00:00 GMT",
        "403 Forbidden\r\ndate: Mon, 01 Jan 0001 00:00:00 GMT",
        "404 Not Found",
        "416 Range Not Satisfiable",
        "999 Unknown",
    ];
    let long = "€".repeat(11_000);
    let deep = "<a>".repeat(20_000);

    for text in ["", "0", "-1", "%ff%", "&#0;", "&€&#x", "../..", "//:", &long, &deep] {
        let body = format!(
            "<ListBucketResult><Code>{text}</Code><UploadId>{text}</UploadId><Contents>\
             <Key>prefix/{text}</Key><ETag>{text}</ETag><LastModified/><Size>1</Size></Contents>\
             <NextContinuationToken>{text}</NextContinuationToken></ListBucketResult>"
        );
        let mut statuses = STATUSES.into_iter().cycle();
        let s3 = Mock::start(move |request| {
            let is_last = request.starts_with("DELETE /bucket/prefix/last ");
            (if is_last { "200 OK" } else { statuses.next().unwrap() }, body.clone())
        });
        let store = client(&s3, &KEYS);

        // Keys, tokens, versions and upload ids of responses become parts of later requests.
        for action in [
            Get(None),
            Get(Some(0..1)),
            Put(Vec::new(), Condition::Version(text.to_owned())),
            List(None),
            List(Some(text.to_owned())),
            ListUploads,
            BeginUpload,
            CompleteUpload(text.to_owned(), Vec::new()),
        ] {
            for _ in STATUSES {
                drop(call(&store, "", action.clone()));
            }
        }
        drop(call(&store, text, Delete));
        call(&store, "last", Delete).expect("the client still works");
    }
}

#[test]
fn an_etag_loses_its_quotes_only_after_a_true_condition_has_failed() {
    // The mock's current version is "new", and it rejects every quoted condition.
    let s3 = Mock::start(|request| {
        let status =
            if request.contains("if-match: \"") { "412 No" } else { "200 OK\r\netag: \"new\"" };
        (status, String::new())
    });
    let store = client(&s3, &KEYS);
    let replace =
        |tag: &str| call(&store, "a", Put(Vec::new(), Condition::Version(tag.to_owned())));

    assert_eq!(replace("\"old\"").unwrap_err().kind, ConditionFailed);
    replace("\"new\"").unwrap();
    replace("\"next\"").unwrap();
    assert!(s3.last_request().contains("if-match: next\r\n"));
}

#[test]
fn only_requests_that_create_an_object_have_encryption_headers() {
    let s3 = Mock::start(|_| ("200 OK\r\netag: 1", "<UploadId>1</UploadId>".to_owned()));
    let key = ("millrace.tier.s3.encryption.kms.key.id", "mine");
    let store =
        client(&s3, &[&KEYS[..], &[("millrace.tier.s3.encryption", "aws:kms"), key]].concat());

    for (action, is_new) in
        [(Put(Vec::new(), Condition::None), true), (BeginUpload, true), (Get(None), false)]
    {
        call(&store, "a", action).unwrap();
        for header in ["server-side-encryption: aws:kms", "encryption-aws-kms-key-id: mine"] {
            assert_eq!(s3.last_request().contains(header), is_new);
        }
    }

    let without_kms = [(URL, "s3://bucket"), ("AWS_ENDPOINT_URL", &s3.url), key];
    assert!(open(&[&KEYS[..], &without_kms].concat()).is_err_and(|error| error.contains("needs")));
}

#[test]
fn requests_pass_the_proxy_except_those_for_local_credentials() {
    let s3 = Mock::start(|_| ("500 No", String::new()));
    let agent = Mock::start(|_| ("200 OK", temporary(&mut 0)));
    let proxy = Mock::start(|_| ("200 OK", String::new()));
    let url = proxy.url.replace("://", "://user:SECRET@");
    let values =
        [("millrace.tier.s3.proxy", &*url), ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &agent.url)];

    call(&client(&s3, &values), "a", Delete).unwrap();

    let request = proxy.last_request();
    assert!(request.starts_with(&s3.url.replace("http://", "CONNECT ")), "{request}");
    // The token is `user:SECRET` in Base64.
    assert!(request.contains("Basic dXNlcjpTRUNSRVQ=") && request.contains("Credential=KEY1"));
}

#[test]
fn a_bulk_deletion_fails_if_one_key_does() {
    let body = "<DeleteResult><Error><Key>a</Key><Code>AccessDenied</Code></Error></DeleteResult>";
    let s3 = Mock::start(|_| ("200 OK", body.to_owned()));
    let error = call(&client(&s3, &KEYS), "", DeleteMany(vec!["a".to_owned()])).unwrap_err();
    assert!(error.message.contains("AccessDenied"), "{error:?}");
}

#[test]
fn a_bulk_deletion_is_rejected_if_xml_cannot_represent_a_key() {
    let s3 = Mock::start(|_| ("200 OK", "<DeleteResult/>".to_owned()));
    let store = client(&s3, &KEYS);
    assert_eq!(call(&store, "", DeleteMany(vec!["a".to_owned()])), Ok(Done));

    let error = call(&store, "", DeleteMany(vec!["a\u{1}".to_owned()])).unwrap_err();
    assert_eq!(error.kind, Rejected, "{error:?}");
}

#[test]
fn a_policy_may_require_header_authentication() {
    let s3 = Mock::start(|request| {
        let has_header = request.contains("\r\nauthorization: AWS4-HMAC-SHA256 ");
        if has_header && !request.contains("X-Amz-") {
            ("200 OK\r\netag: 1", "<UploadId>1</UploadId>".to_owned())
        } else {
            ("403 No", "<Error><Code>AccessDenied</Code></Error>".to_owned())
        }
    });
    let store = client(&s3, &KEYS);

    for action in [Get(None), Put(Vec::new(), Condition::Absent), BeginUpload, Delete] {
        call(&store, "a", action).unwrap();
        assert!(s3.last_request().contains(";x-amz-date;x-amz-security-token, Signature="));
    }
}

#[test]
fn blanks_and_declarations_may_precede_every_document() {
    const LISTING: &str = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
        <Contents><Key>prefix/a</Key></Contents></ListBucketResult>";
    const FAILURE: &str = "<DeleteResult><Error><Code>SlowDown</Code></Error></DeleteResult>";
    let complete = || CompleteUpload("1".to_owned(), Vec::new());

    for start in [" \r\n\t@", "@\n  ", "@  @", "\u{feff} @", "  "] {
        for (status, document, action, expected) in [
            ("200 OK", "<R><ETag>1</ETag></R>", complete(), Ok(Done)),
            ("200 OK", "<Error><Code>InternalError</Code></Error>", complete(), Err(Unavailable)),
            ("200 OK", "", complete(), Err(Unavailable)),
            ("200 OK", "<UploadId>a&#43;b</UploadId>", BeginUpload, Ok(Tag("a+b".to_owned()))),
            ("200 OK", LISTING, List(None), Ok(Keys(vec!["a".to_owned()], None))),
            ("200 OK", FAILURE, DeleteMany(vec!["a".to_owned()]), Err(Unavailable)),
            ("404 No", "<Error><Code>NoSuchKey</Code></Error>", Get(None), Err(NotFound)),
        ] {
            let body = start.replace('@', r#"<?xml version="1.0" encoding="UTF-8"?>"#) + document;
            let s3 = Mock::start(move |_| (status, body.clone()));

            let result = call(&client(&s3, &KEYS), "a", action);
            assert_eq!(result.map_err(|error| error.kind), expected, "{start:?} {document}");
        }
    }
}

/// Returns a page with one upload of the key `a&b`.
fn upload_page(id: u32, is_truncated: bool) -> String {
    format!(
        "<ListMultipartUploadsResult><IsTruncated>{is_truncated}</IsTruncated>\
         <NextKeyMarker>prefix/a&amp;b</NextKeyMarker><NextUploadIdMarker>{id}</NextUploadIdMarker>\
         <Upload><Key>prefix/a&amp;b</Key><UploadId>{id}</UploadId></Upload>\
         </ListMultipartUploadsResult>"
    )
}

#[test]
fn a_listing_of_uploads_has_all_pages() {
    for (status, prefix) in [("200 OK", "prefix%2F"), ("200 OK\r\nserver: MinIO", "")] {
        let s3 = Mock::start(move |request| {
            let query = format!("?key-marker=prefix%2Fa%26b&prefix={prefix}&upload-id-marker=");
            let previous = (1..3).find(|id| request.contains(&format!("{query}{id}&uploads= ")));
            let id = previous.unwrap_or(0) + 1;
            (status, upload_page(id, id < 3))
        });

        let expected = (1..=3).map(|id| ("a&b".to_owned(), id.to_string())).collect();
        assert_eq!(call(&client(&s3, &KEYS), "", ListUploads), Ok(Uploads(expected)));
    }
}

#[test]
fn an_incomplete_listing_of_uploads_fails() {
    for (status, second_page, kind) in [
        ("200 OK", upload_page(1, true), Rejected),
        ("200 OK", "<Error><Code>InternalError</Code></Error>".to_owned(), Unavailable),
        ("503 No", String::new(), Unavailable),
    ] {
        let s3 = Mock::start(move |request| {
            if request.contains("key-marker") {
                (status, second_page.clone())
            } else {
                ("200 OK", upload_page(1, true))
            }
        });

        assert_eq!(call(&client(&s3, &KEYS), "", ListUploads).unwrap_err().kind, kind);
    }
}

#[test]
fn a_failed_bulk_deletion_reports_whether_a_retry_can_help() {
    let result = |codes: [&str; 2]| {
        let errors = codes.map(|code| format!("<Error><Code>{code}</Code></Error>"));
        format!("<DeleteResult>{}</DeleteResult>", errors.concat())
    };

    for (status, body, kind) in [
        ("503 No", "<Error><Code>SlowDown</Code></Error>".to_owned(), Unavailable),
        ("200 OK", result(["NoSuchKey", "InternalError"]), Unavailable),
        ("200 OK", result(["SlowDown", "AccessDenied"]), Rejected),
        ("501 No", String::new(), Rejected),
        ("200 OK", String::new(), Rejected),
    ] {
        let s3 = Mock::start(move |_| (status, body.clone()));

        let error = call(&client(&s3, &KEYS), "", DeleteMany(vec!["a".to_owned()])).unwrap_err();
        assert_eq!(error.kind, kind, "{error:?}");
    }
}
