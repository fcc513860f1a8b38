//! Damages files with secrets as a paste or an editor would, and looks for the secrets in all output.

use millrace_client::{Properties, Security};
use millrace_replication::random::Random;

use super::*;
use crate::View;
use crate::describe::describe_broker;

/// Each secret is made of these pieces. The last has the form of a setting's name.
const PIECES: [&str; 5] = [
    "MIIEvQIBADANBgkqhkiG9w0BAQEFAASC",
    "q7zx0vkw3jyh8qzp",
    "Zq4/xJ+7wKpV2n==",
    "9731806425",
    "xqz.wvk.jjy",
];
/// Output that has this many consecutive bytes of a piece reveals a secret.
const REVEALING_BYTES: usize = 6;
const SEEDS: u64 = 1_000;

const MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";

fn pem_key() -> String {
    let body = PIECES.join(" \\\n");
    format!("-----BEGIN PRIVATE KEY----- \\\n{body} \\\n-----END PRIVATE KEY-----")
}

fn broker_file() -> String {
    let [upper, lower, padded, digits, dotted] = PIECES;
    format!(
        "listeners=SASL_SSL://127.0.0.1:9093\n\
         ssl.keystore.key={}\n\
         ssl.keystore.type=PEM\n\
         ssl.keystore.certificate.chain=certificate\n\
         log.dirs=/d\n\
         ssl.key.password={dotted} {lower}\n\
         rsm.config.storage.secret={upper}\n\
         sasl.enabled.mechanisms=PLAIN\n\
         listener.name.sasl_ssl.plain.sasl.jaas.config={MODULE} required \\\n  \
           user_a=\"{padded}\" \\\n  user_b=\"{lower}\";\n\
         num.partitions=3\n\
         millrace.admin.password={digits}${{{lower}:{dotted}}}\n\
         broker.rack=a\n\
         delegation.token.secret.key={padded}\n",
        pem_key()
    )
}

fn client_file() -> String {
    let [_, lower, padded, _, dotted] = PIECES;
    format!(
        "security.protocol=SASL_SSL\n\
         ssl.keystore.key={}\n\
         sasl.mechanism=PLAIN\n\
         sasl.jaas.config={MODULE} required \\\n  username=a \\\n  password=\"{padded}\";\n\
         ssl.truststore.location=/missing\n\
         sasl.password={dotted} {lower}\n",
        pem_key()
    )
}

/// Applies up to three accidents to a file.
fn damage(file: &str, seed: u64) -> String {
    let mut random = Random::new(seed);
    let mut below = |limit: usize| usize::try_from(random.u32()).unwrap() % limit;
    let mut text = file.to_owned();

    for _ in 0..=below(3) {
        let (old, new) = [
            ("\\\n", "\n"),
            ("\\\n", "\\ \n"),
            ("\\\n", "\\\n\n"),
            ("\n", ""),
            ("\n", " "),
            ("\n", "\\\n"),
            ("\n", "\n\u{feff}"),
            ("=", ""),
            ("=", " "),
            ("=", "=\n"),
            ("\"", ""),
            ("", "\n"),
            ("", "\r"),
            (" ", "\n"),
        ][below(14)];

        let places: Vec<usize> = text.match_indices(old).map(|(place, _)| place).collect();
        if !old.is_empty() && below(8) == 0 {
            text = text.replace(old, new);
        } else if !places.is_empty() {
            let place = places[below(places.len())];
            text.replace_range(place..place + old.len(), new);
        }
    }
    text
}

fn assert_no_secret(output: &str, file: &str) {
    let output = output.to_ascii_lowercase();
    for piece in PIECES.map(str::to_ascii_lowercase) {
        for start in 0..=piece.len() - REVEALING_BYTES {
            let part = &piece[start..start + REVEALING_BYTES];
            assert!(!output.contains(part), "{part} of\n{file}\nis in\n{output}");
        }
    }
}

#[test]
fn damaged_broker_file_reveals_no_secret() {
    let intact = broker_file();
    assert!(load(&Inputs { file: Some(&intact), ..Inputs::default() }).is_ok());

    for seed in 0..SEEDS {
        let file = damage(&intact, seed);
        let output = match load(&Inputs { file: Some(&file), ..Inputs::default() }) {
            Ok(Loaded { statics, warnings, accepted, disabled_features, .. }) => {
                let names: Vec<&str> = statics.iter().map(|(name, _)| name).collect();
                let described = describe_broker(&View::of(&statics), Some(&names));
                format!("{warnings:?} {accepted:?} {disabled_features:?} {described:?}")
            }
            Err(error) => error.to_string(),
        };
        assert_no_secret(&output, &file);
    }
}

#[test]
fn damaged_client_file_reveals_no_secret() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("client.properties");

    for seed in 0..SEEDS {
        let file = damage(&client_file(), seed);
        std::fs::write(&path, &file).unwrap();

        let output = match Properties::read(Some(&path), &[]) {
            Ok(properties) => {
                let error = Security::read(&properties).err().map(|error| error.to_string());
                format!("{error:?} {:?} {:?}", properties.unsupported(&[]), properties.unused())
            }
            Err(error) => error.to_string(),
        };
        assert_no_secret(&output, &file);
    }
}

#[test]
fn key_without_backslashes_is_reported_by_its_lines() {
    let loaded = file(&format!("ssl.keystore.key={}", pem_key().replace('\\', ""))).unwrap();
    let warning = &loaded.warnings[0];
    assert!(warning.starts_with("lines 2 to 7 of the file") && warning.contains("backslash"));
}

#[test]
fn secret_in_another_setting_stops_the_start() {
    for value in [pem_key(), format!("{MODULE} required;"), "a vendor.api.key=b".to_owned()] {
        let message = file(&format!("broker.rack={value}")).unwrap_err().to_string();
        assert!(
            message.starts_with("broker.rack (line 1 of the file) holds a secret"),
            "{message}"
        );
    }

    for line in [
        "millrace.tls.key.location=/etc/kafka/secrets/ssl.keystore.key",
        "ssl.keystore.location=${vault:/secrets:ssl.key.password}",
        "sasl.oauthbearer.jwks.endpoint.url=https://keys.secret.example/all?api_key=1",
    ] {
        assert_eq!(file(line).map(drop), Ok(()), "{line}");
    }
}

#[test]
fn secret_in_the_name_of_a_variable_or_a_flag_is_not_repeated() {
    let [upper, _, padded, ..] = PIECES;
    let variables = environment(&[(&format!("KAFKA_SSL_KEY_PASSWORD: {padded}"), "")]);
    let loaded = load(&Inputs { environment: &variables, ..Inputs::default() }).unwrap();
    assert_no_secret(&loaded.warnings[0], "a variable");

    let flags = Flags { set: vec![(upper.to_owned(), String::new())], ..Flags::default() };
    let error = load(&Inputs { flags, ..Inputs::default() }).unwrap_err();
    assert_no_secret(&error.to_string(), "a flag");
}
