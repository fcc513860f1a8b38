//! Tests reading the stores that `keytool` and `openssl` write (`testdata/make.sh`), and the errors
//! for invalid ones.

use millrace_tls::Certificate;
use millrace_tls::keystore::{KeystoreError, Passwords, read_key, read_trusted};

const CHANGEIT: Passwords<'_> = Passwords { store: Some("changeit"), key: None };

macro_rules! store {
    ($name:literal) => {
        include_bytes!(concat!("../../testdata/", $name)).as_slice()
    };
}

fn subjects(stored: &[u8], passwords: Passwords<'_>) -> Vec<String> {
    let material = read_key(stored, passwords).expect("a keystore");
    let subject = |der| Certificate::read(der).expect("a certificate").subject;
    material.chain.iter().map(subject).collect()
}

#[test]
fn every_kind_of_keystore_gives_the_same_key_and_its_chain_in_order() {
    let with_key = Passwords { store: None, key: Some("changeit") };
    let both_passwords = Passwords { store: Some("changeit"), key: Some("other-key") };
    let full_chain = ["CN=localhost", "CN=Middle", "CN=Root,O=Example\\, Inc."];
    let expected = read_key(store!("all.pem"), Passwords::default()).expect("PEM").key;

    for (name, stored, passwords, chain) in [
        ("all.pem", store!("all.pem"), Passwords::default(), &full_chain[..]),
        ("encrypted.pem", store!("encrypted.pem"), with_key, &full_chain[..2]),
        ("openssl.p12", store!("openssl.p12"), CHANGEIT, &full_chain[..]),
        ("openssl-legacy.p12", store!("openssl-legacy.p12"), CHANGEIT, &full_chain[..]),
        ("keytool.p12", store!("keytool.p12"), CHANGEIT, &full_chain[..]),
        ("keytool.jks", store!("keytool.jks"), CHANGEIT, &full_chain[..]),
        ("keypass.jks", store!("keypass.jks"), both_passwords, &full_chain[..]),
    ] {
        assert_eq!(subjects(stored, passwords), chain, "{name}");
        let key = read_key(stored, passwords).expect("it was read before").key;
        assert_eq!(key.secret_der(), expected.secret_der(), "{name}");
    }

    assert_eq!(subjects(store!("pkcs1.pem"), Passwords::default()), full_chain[..1]);
    // cert-manager writes EC keys in this format, which Kafka rejects:
    // https://github.com/strimzi/strimzi-kafka-operator/issues/12163
    assert_eq!(subjects(store!("sec1.pem"), Passwords::default()), full_chain[2..]);
}

#[test]
fn ec_keys_that_keytool_generates_are_read() {
    for stored in [store!("keytool-ec.jks"), store!("keytool-ec.p12")] {
        assert_eq!(subjects(stored, CHANGEIT), ["CN=localhost"]);
    }
}

#[test]
fn each_keystore_problem_has_its_own_error() {
    let wrong = Passwords { store: Some("changeme"), key: Some("changeme") };
    let none = Passwords::default();
    for (name, stored, passwords, expected) in [
        ("no key", store!("root.pem"), none, KeystoreError::NoKey),
        ("no certificate", store!("key.pem"), none, KeystoreError::NoCertificate),
        ("encrypted key", store!("encrypted.pem"), none, KeystoreError::NoPassword),
        ("encrypted key", store!("encrypted.pem"), wrong, KeystoreError::WrongKeyPassword),
        ("PKCS12", store!("openssl.p12"), wrong, KeystoreError::WrongPassword),
        ("PKCS12", store!("openssl-legacy.p12"), wrong, KeystoreError::WrongPassword),
        ("PKCS12", store!("keytool.p12"), none, KeystoreError::NoPassword),
        ("JKS", store!("keytool.jks"), wrong, KeystoreError::WrongPassword),
        ("JKS", store!("keytool.jks"), none, KeystoreError::NoPassword),
        ("a key with its own", store!("keypass.jks"), CHANGEIT, KeystoreError::WrongKeyPassword),
        ("nothing", b"", none, KeystoreError::Damaged("it is empty")),
        ("text", b"hello", none, KeystoreError::Damaged("it contains no PEM block")),
    ] {
        assert_eq!(read_key(stored, passwords).err(), Some(expected), "{name}");
    }

    let other_key = [store!("root-key.pem"), store!("pkcs1.pem")].concat();
    assert_eq!(read_key(&other_key, none).err(), Some(KeystoreError::KeyMismatch));
}

#[test]
fn truststores_yield_their_trusted_certificates() {
    let root = read_trusted(store!("root.pem"), Passwords::default()).expect("PEM");
    assert_eq!(root.len(), 1);
    for stored in [store!("trust.p12"), store!("trust.jks")] {
        assert_eq!(read_trusted(stored, CHANGEIT).as_ref(), Ok(&root));
    }

    // A truststore is not secret and needs no password: https://github.com/apache/kafka/pull/2246.
    let unlocked = read_trusted(store!("trust.jks"), Passwords::default());
    assert_eq!(unlocked.as_ref(), Ok(&root));

    // Java finds no trusted certificate in this store either.
    let unmarked = read_trusted(store!("openssl-trust.p12"), CHANGEIT);
    assert_eq!(unmarked, Err(KeystoreError::NotMarked(1)));
}

#[test]
fn pem_is_read_regardless_of_whitespace() {
    let text = String::from_utf8(store!("all.pem").to_vec()).expect("PEM is text");
    let expected = read_key(text.as_bytes(), Passwords::default()).expect("as it is").chain;
    for (name, pasted) in [
        ("CRLF line endings", text.replace('\n', "\r\n")),
        ("a byte order mark", format!("\u{feff}{text}")),
        ("one line", text.replace('\n', " ")),
        ("indented", text.replace('\n', "\n    ")),
    ] {
        let chain =
            read_key(pasted.as_bytes(), Passwords::default()).map(|material| material.chain);
        assert_eq!(chain, Ok(expected.clone()), "{name}");
    }
}

#[test]
fn truncated_stores_and_inflated_lengths_are_rejected() {
    for (stored, passwords) in [
        (store!("keytool.jks"), CHANGEIT),
        (store!("trust.p12"), CHANGEIT),
        (store!("pkcs1.pem"), Passwords::default()),
    ] {
        for length in (0..stored.len() - 30).step_by(37) {
            assert!(read_key(&stored[..length], passwords).is_err(), "cut at {length}");
        }
    }

    // An attacker can compute the store's hash, so none of its lengths can be trusted.
    for claim in [u32::MAX, 1 << 30, 70_000] {
        let mut jks = [0xfe, 0xed, 0xfe, 0xed, 0, 0, 0, 2].to_vec();
        jks.extend_from_slice(&claim.to_be_bytes());
        // The count of entries precedes a key entry with an empty alias, a date and the key's
        // length.
        jks.extend([0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        jks.extend_from_slice(&claim.to_be_bytes());
        let password: Vec<u8> = "changeit".encode_utf16().flat_map(u16::to_be_bytes).collect();
        let hashed = [&password[..], b"Mighty Aphrodite", &jks].concat();
        let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &hashed);
        jks.extend_from_slice(hash.as_ref());

        let damaged = KeystoreError::Damaged("the JKS data is corrupt");
        assert_eq!(read_key(&jks, CHANGEIT).err(), Some(damaged));
    }
}

#[test]
fn names_are_written_as_java_writes_them() {
    let material = read_key(store!("v1-client.pem"), Passwords::default()).expect("a keystore");
    let certificate = Certificate::read(&material.chain[0]).expect("a certificate");
    assert!(certificate.is_v1);
    assert_eq!(
        certificate.subject,
        "1.2.840.113549.1.9.1=#160f6f6e65406578616d706c652e6f7267,CN=Client One,OU=Data+OU=Team,\
         O=Example\\, Inc.,L=Munich,ST=Bavaria,C=DE"
    );

    let trusted = read_trusted(store!("names.pem"), Passwords::default()).expect("a certificate");
    let certificate = Certificate::read(&trusted[0]).expect("a certificate");
    // As Java 17 prints it.
    let expected = r#"O=a\+b,STREET=\ ,2.5.4.42=#0c024a6f,UID=u,DC=x,OU=\#x,OU=Zoë,CN=\ \#a\=b\;c\"d\\e\<f\>\,\ "#;
    assert_eq!(certificate.subject, expected);
}

#[test]
fn keys_in_the_older_encryption_schemes_are_read() {
    let expected = read_key(store!("sec1.pem"), Passwords::default()).expect("PEM").chain;
    let keys = include_str!("../../testdata/legacy-keys.pem");
    let keys: Vec<&str> = keys.split_inclusive("-----END ENCRYPTED PRIVATE KEY-----\n").collect();
    assert_eq!(keys.len(), 8);

    for (index, key) in keys.into_iter().enumerate() {
        let stored = [key.as_bytes(), store!("root.pem")].concat();
        let read =
            |key| read_key(&stored, Passwords { store: None, key }).map(|material| material.chain);
        assert_eq!(read(Some("changeit")), Ok(expected.clone()), "key {index}");
        assert_eq!(read(Some("changeme")), Err(KeystoreError::WrongKeyPassword), "key {index}");
    }
}

#[test]
fn a_keystore_used_as_truststore_trusts_the_certificate_of_its_key_but_not_the_issuers() {
    let chain = read_key(store!("all.pem"), Passwords::default()).expect("PEM").chain;
    for stored in
        [store!("keytool.p12"), store!("openssl.p12"), store!("keytool.jks"), store!("keypass.jks")]
    {
        assert_eq!(read_trusted(stored, CHANGEIT).as_deref(), Ok(&chain[..1]));
    }

    // All certificates of a PEM file are trusted, and its key needs no password.
    assert_eq!(
        read_trusted(store!("encrypted.pem"), Passwords::default()).as_deref(),
        Ok(&chain[..2])
    );
}

#[test]
fn pem_may_have_any_line_ends_and_utf_16_is_named() {
    let pem = format!("\u{feff}{}", include_str!("../../testdata/all.pem"));
    for line_end in ["\r", "\r\n"] {
        assert!(read_key(pem.replace('\n', line_end).as_bytes(), Passwords::default()).is_ok());
    }

    let utf16: Vec<u8> = pem.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let error = read_trusted(&utf16, Passwords::default()).expect_err("it is not UTF-8");
    assert!(error.to_string().contains("UTF-16"), "{error}");
}
