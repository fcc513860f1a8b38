//! Tests how references resolve. The expected values are those of Apache Kafka 4.3.1, except where
//! Kafka keeps a reference whose value is missing.

use std::path::Path;

use crate::{ConfigError, Inputs, Loaded, load};

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    match path.to_str() {
        Some("/secrets/all") => Ok(b"dir=from the file\r\nindirect=${env:HOME}\n\xFC=x".to_vec()),
        Some("/secrets/one" | "../one") => Ok(b"inside\n".to_vec()),
        _ => Err(std::io::Error::other("no such file")),
    }
}

/// Loads a file that sets `broker.rack` to `rack`, configures all three providers and ends with
/// `more`.
fn loaded(rack: &str, more: &str) -> Result<Loaded, ConfigError> {
    const PACKAGE: &str = "org.apache.kafka.common.config.provider.";
    let file = format!(
        "config.providers= env ,file,dir\n\
         config.providers.env.class={PACKAGE}EnvVarConfigProvider\n\
         config.providers.file.class={PACKAGE}FileConfigProvider\n\
         config.providers.dir.class={PACKAGE}DirectoryConfigProvider\n\
         log.dirs=/d\nlisteners=PLAINTEXT://:1\n{more}\nbroker.rack={rack}\n"
    );
    let environment =
        [("HOME", "/root"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    load(&Inputs {
        file: Some(&file),
        environment: &environment,
        read: Some(read),
        ..Inputs::default()
    })
}

#[test]
fn references_resolve_to_their_providers_values() {
    // The fixture sets `HOME=/root` and has two files in `/secrets`, but no `vault` provider.
    for (rack, value) in [
        ("/tmp/${env:HOME}", "/tmp//root"),
        ("${env:HOME}${env:HOME}", "/root/root"),
        ("x${env:EMPTY}y", "xy"),
        ("$${env:HOME}x", "$/rootx"),
        ("${HOME}x${", "${HOME}x${"),
        ("${file:/secrets/all:dir}", "from the file"),
        ("${file:/secrets/all:indirect}", "${env:HOME}"),
        ("${dir:/secrets:one}", "inside"),
        ("${dir:..:one}", "inside"),
        ("${vault:a:b}", "${vault:a:b}"),
    ] {
        let loaded = loaded(rack, "").unwrap();
        assert_eq!(loaded.config.rack.as_deref(), Some(value), "{rack}");
        let is_unresolved = rack.contains("vault");
        assert_eq!(loaded.warnings.len(), usize::from(is_unresolved), "{:?}", loaded.warnings);
    }
}

#[test]
fn unresolvable_reference_is_rejected_with_the_reason() {
    const ENV: &str = "config.providers.env.param.allowlist.pattern";
    const FILE: &str = "config.providers.file.param.allowed.paths";
    for (rack, more, part) in [
        ("${env:MISSING}", "", "no environment variable MISSING"),
        ("${env: HOME}", "", "no environment variable  HOME"),
        ("${env:/a:HOME}", "", "takes no path"),
        ("${env:HOME}", &format!("{ENV}=HOM"), "does not allow the variable HOME"),
        ("${env:HOME}", &format!("{ENV}=H["), "a regular expression"),
        ("${file:/secrets/all:other}", "", "/secrets/all has no property 'other'"),
        ("${file:/other:dir}", "", "/other: no such file"),
        ("${file:/secrets/all:dir}", &format!("{FILE}=/etc,/sec"), "does not allow /secrets/all"),
        ("${file:/etc/../secrets/all:dir}", &format!("{FILE}=/etc"), "does not allow"),
        ("${file:/secrets/all:dir}", &format!("{FILE}=secrets"), "absolute paths"),
        ("${file:../secrets/all:dir}", &format!("{FILE}=/secrets"), "does not allow"),
        ("${dir:/secrets:two}", "", "/secrets/two: no such file"),
        ("x", "config.providers.env.class=no.such.Class", "config.providers.env.class = 'no.such"),
        ("x", "config.providers=env,more", "config.providers.more.class is not set"),
    ] {
        let message = loaded(rack, more).unwrap_err().to_string();
        assert!(message.contains(part), "{rack} {more}: {message}");
    }

    let allowed = format!("{FILE}=/etc, /secrets/\n{ENV}=HO.*");
    assert!(loaded("${file:/etc/../secrets/all:dir}${env:HOME}", &allowed).is_ok());
}
