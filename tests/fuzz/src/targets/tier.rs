//! Fuzzes the objects of tiered storage. An input is an object's body, around which the targets put
//! the header and the checksum, because mutations would almost never keep those valid.

use millrace_engine::crc::crc32c;
use millrace_io::{Completion, Now, Op, StoreResponse};
use millrace_tier::cluster::Identity;
use millrace_tier::format::{Index, Manifest, ObjectId, Prefix};
use millrace_tier::restore::{LAYOUT_FILE, Layout};
use millrace_tier::task::Tasks;
use millrace_wire::{PartitionId, Uuid, Writer};

use super::split_prefixed;

/// Fuzzes an index, the cluster's identity, a restore's layout and an object's key.
pub(crate) fn objects(body: &[u8]) {
    const INDEX_KEY: &str = "entry.aux";
    for version in [1, 2] {
        if let Ok(index) = Index::decode(INDEX_KEY, &versioned_object(version, INDEX_KEY, body)) {
            assert!(index.chunks.iter().all(|chunk| chunk.length > 0));
        }
    }

    let _ = Identity::decode(body);
    let _ = Identity::decode(&object(Identity::KEY, body));
    let _ = Layout::decode(&object(LAYOUT_FILE, body));
    let _ = ObjectId::of_key(&String::from_utf8_lossy(body));
}

/// Fuzzes a manifest and its pages. The entries of an accepted manifest must be in order.
pub(crate) fn manifest(data: &[u8]) {
    let Some(manifest) = load_manifest(data) else { return };

    let paged = manifest.pages.iter().flat_map(|page| page.entries.iter());
    assert!(paged.chain(&manifest.recent).is_sorted_by_key(|entry| entry.end));
    assert!(manifest.start <= manifest.end);
}

/// Loads a manifest from a mock store. `data` has the body of every page, with a 16-bit length
/// prefix, and then the body of the manifest.
pub(crate) fn load_manifest(data: &[u8]) -> Option<Manifest> {
    let (page_body, manifest_body) = split_prefixed(data)?;
    let prefix = Prefix { partition: PartitionId::new(Uuid(1), 0), tier: Some(1) };
    let mut tasks = Tasks::new(0, 0);
    tasks.spawn(|io| async move { millrace_tier::manifest::load(&io, prefix, &[]).await });

    loop {
        let mut ops: Vec<Op<()>> = Vec::new();
        if let Some(result) = tasks.run(Now::default(), &mut ops) {
            return result.ok();
        }

        assert!(!ops.is_empty(), "the task waits without a request");
        for op in ops {
            let Op::Store { token, request } = op else { panic!("{op:?} is not for the store") };
            let body = if request.key == prefix.manifest() { manifest_body } else { page_body };
            let response = StoreResponse::Object(object(&request.key, body).into(), "1".to_owned());
            tasks.on_completion(Completion::<()>::Stored { token, result: Box::new(Ok(response)) });
        }
    }
}

/// Builds the object with this key and body, as `docs/FORMAT.md` specifies it.
fn object(key: &str, body: &[u8]) -> Vec<u8> {
    versioned_object(1, key, body)
}

fn versioned_object(version: u32, key: &str, body: &[u8]) -> Vec<u8> {
    let mut writer = Writer::new();
    writer.raw(b"MILLRTIR");
    writer.u32(version);
    writer.nullable_string(Some(key));
    writer.raw(body);
    writer.u32(crc32c(writer.as_slice()));
    writer.into_vec()
}
