//! What every store guarantees.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::StoreAction::{
    AbortUpload, BeginUpload, CompleteUpload, Delete, DeleteMany, Get, List, ListUploads, Put,
    PutPart,
};
use millrace_io::StoreErrorKind::{ConditionFailed, NotFound};
use millrace_io::{Condition, StoreResponse, StoreResult};
use millrace_store::{Client, URL};

use crate::mock::Minio;
use crate::{call, open};

#[test]
fn the_simulated_store_keeps_the_contract() {
    let store = millrace_world::Store::default();
    let client: Client = Arc::new(move |request| store.lock().execute(request));
    check(&client);
}

#[test]
fn the_directory_store_keeps_the_contract() {
    let root = tempfile::tempdir().unwrap();
    check(&open(&[(URL, &format!("file://{}/a b", root.path().display()))]).unwrap());
}

#[test]
fn minio_keeps_the_contract_over_tls() {
    let minio = Minio::start();
    check(&minio.open(&[]));

    for (wrong, expected) in [
        ((URL, "s3://missing"), "the bucket missing does not exist"),
        (("AWS_SECRET_ACCESS_KEY", "wrong"), "SignatureDoesNotMatch"),
        (("AWS_CA_BUNDLE", ""), "certificate"),
    ] {
        let error = call(&minio.open(&[wrong]), "one/a", Get(None)).unwrap_err();
        assert!(error.message.contains(expected) && error.kind != NotFound, "{error:?}");
    }
}

fn check(store: &Client) {
    check_conditions(store);
    check_listings(store);
    check_uploads(store);
}

fn put(store: &Client, key: &str, text: &str, condition: Condition) -> StoreResult {
    call(store, key, Put(vec![text.to_owned().into()], condition))
}

fn tag(result: StoreResult) -> String {
    let Ok(StoreResponse::Tag(tag)) = result else { panic!("{result:?}") };
    tag
}

/// Lists the keys of all pages, from the continuation `token` on.
fn keys(store: &Client, prefix: &str, token: Option<String>) -> Vec<String> {
    let Ok(StoreResponse::Keys(page, next)) = call(store, prefix, List(token)) else {
        panic!("{prefix} is not listed")
    };
    [page, next.map_or_default(|next| keys(store, prefix, Some(next)))].concat()
}

/// Checks that exactly one of several concurrent writes with the same condition succeeds.
fn check_conditions(store: &Client) {
    assert_eq!(call(store, "one/a", Get(None)).map_err(|error| error.kind), Err(NotFound));

    let mut condition = Condition::Absent;
    for round in 0..3 {
        let results = std::thread::scope(|scope| {
            let writers = [0, 1, 2, 3].map(|writer| {
                let text = format!("{round} {writer}");
                let condition = condition.clone();
                scope.spawn(move || (put(store, "one/a", &text, condition), text))
            });
            writers.map(|writer| writer.join().expect("the writer ends"))
        });

        let mut winners: Vec<_> =
            results.into_iter().filter(|(result, _)| result.is_ok()).collect();
        assert_eq!(winners.len(), 1);
        let (version, text) = winners.remove(0);
        let version = tag(version);

        assert_eq!(
            put(store, "one/a", "late", condition).map_err(|error| error.kind),
            Err(ConditionFailed)
        );
        assert_eq!(
            call(store, "one/a", Get(None)),
            Ok(StoreResponse::Object(text.into(), version.clone()))
        );
        condition = Condition::Version(version);
    }
}

fn check_listings(store: &Client) {
    let names: Vec<String> =
        (10..30).map(|number| format!("list/1/{}/{number}", number / 10)).collect();
    for key in names.iter().map(String::as_str).rev().chain(["list/10/other"]) {
        tag(put(store, key, "", Condition::None));
    }
    assert_eq!(keys(store, "list/1/", None), names);

    // The second round checks that deleting missing keys succeeds.
    for _ in 0..2 {
        assert_eq!(call(store, "", DeleteMany(names[5..].to_vec())), Ok(StoreResponse::Done));
    }
    assert_eq!(keys(store, "list/1/", None), names[..5]);

    for key in names.iter().chain(&names[..1]) {
        assert_eq!(call(store, key, Delete), Ok(StoreResponse::Done));
    }
    assert_eq!(keys(store, "list/", None), ["list/10/other"]);
}

fn check_uploads(store: &Client) {
    const PART: u32 = 5 << 20;

    let [kept, aborted] = ["up/kept", "up/aborted"].map(|key| tag(call(store, key, BeginUpload)));
    let part = |number, position, body| {
        tag(call(store, "up/kept", PutPart { upload: kept.clone(), number, position, body }))
    };
    let second = part(2, PART.into(), vec![Bytes::from("b"), Bytes::from("cd")]);
    let first = part(1, 0, vec![vec![b'a'; PART as usize].into()]);
    assert!(keys(store, "up/", None).is_empty());

    assert_eq!(
        call(store, "up/kept", CompleteUpload(kept, vec![first, second])),
        Ok(StoreResponse::Done)
    );
    let read = call(store, "up/kept", Get(Some(u64::from(PART) - 1..u64::from(PART) + 2)));
    assert!(matches!(&read, Ok(StoreResponse::Object(body, _)) if body == "abc"), "{read:?}");

    let unfinished = vec![("up/aborted".to_owned(), aborted.clone())];
    assert_eq!(call(store, "up/", ListUploads), Ok(StoreResponse::Uploads(unfinished)));
    // The second round checks that aborting a missing upload succeeds.
    for _ in 0..2 {
        assert_eq!(
            call(store, "up/aborted", AbortUpload(aborted.clone())),
            Ok(StoreResponse::Done)
        );
    }
    assert_eq!(call(store, "up/", ListUploads), Ok(StoreResponse::Uploads(Vec::new())));
}
