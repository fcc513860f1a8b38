//! `millrace log decompress`.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use super::*;
use crate::support::{Filesystem, Volume};

fn is_marked(data: &Path) -> bool {
    let properties = fs::read_to_string(data.join("meta.properties")).unwrap();
    !properties.lines().any(|line| line == "version=1")
}

fn closed_segments(partition: &Path) -> Vec<Vec<u8>> {
    files(partition, ".log").into_iter().take(3).map(|path| fs::read(path).unwrap()).collect()
}

fn access(path: &Path) -> (u32, u32, u32) {
    let metadata = path.metadata().unwrap();
    (metadata.uid(), metadata.gid(), metadata.mode())
}

#[test]
fn all_directories_get_their_original_files_with_times_owners_and_modes() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [data, other] = roots.each_ref().map(tempfile::TempDir::path);
    let line = format!("log decompress {},{} {0}", data.display(), other.display());
    assert!(start_filled(data, &[]).stop());
    let original = closed_segments(&data.join("t-0"));

    let broker = start(data, &[]);
    compress(&broker, data);
    assert!(command(&format!("log decompress {}", other.display()), 1).1.contains("log.dirs"));
    assert!(file_names(other).is_empty());
    fs::copy(data.join("meta.properties"), other.join("meta.properties")).unwrap();
    assert!(command(&line, 1).1.contains("stop it first"));
    assert!(is_marked(data) && is_marked(other));
    compress_and_stop(broker, data);

    let segments = files(&data.join("t-0"), COMPRESSED);
    let copies = ["stray", "future", "delete"].map(|kind| other.join(format!("t-0.1-{kind}")));
    for copy in &copies {
        fs::create_dir(copy).unwrap();
        for path in &segments {
            fs::copy(path, copy.join(path.file_name().unwrap())).unwrap();
        }
    }

    for path in [&segments[0], &data.join("meta.properties")] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o660)).unwrap();
        if access(path).0 == 0 {
            chown(path, Some(1234), Some(5678)).unwrap();
        }
    }
    let expected_access = access(&segments[0]);

    assert_eq!(json(&line, 0)["segments"], 12);
    for partition in copies.iter().chain([&data.join("t-0")]) {
        assert!(closed_segments(partition) == original, "{}", partition.display());
    }
    for (restored, compressed) in files(&data.join("t-0"), ".log").iter().zip(&segments) {
        let metadata = restored.metadata().unwrap();
        let modified_ms = metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000;
        assert!(compressed.to_str().unwrap().ends_with(&format!("-{modified_ms}{COMPRESSED}")));
    }
    assert_eq!(access(&data.join("t-0/00000000000000000000.log")), expected_access);
    assert_eq!(access(&data.join("meta.properties")), expected_access);
    assert!(!is_marked(data) && !is_marked(other));

    let (summary, warning) = command(&line, 0);
    assert!(summary.contains(" 0 segment") && warning.contains(SETTING), "{summary}{warning}");
    assert_serves(&start(data, &[]), 0..RECORDS);
}

#[test]
fn every_state_of_an_interrupted_replacement_is_completed() {
    let data = tempfile::tempdir().unwrap();
    let partition = data.path().join("t-0");
    let broker = start_filled(data.path(), &[]);
    let paths = files(&partition, ".log");
    let original = closed_segments(&partition);
    compress_and_stop(broker, data.path());

    fs::write(&paths[0], &original[0]).unwrap();
    fs::write(&paths[1], &original[1][..100]).unwrap();
    for extension in ["restored.cleaned.tmp", "zstd.cleaned.tmp"] {
        fs::write(paths[2].with_extension(extension), "unfinished").unwrap();
    }
    fs::write(data.path().join("meta.properties.tmp"), "unfinished").unwrap();
    command(&format!("log decompress {}", data.path().display()), 0);

    assert_eq!(files(&partition, ".log"), paths);
    assert!(closed_segments(&partition) == original);
    assert!(files(&partition, ".tmp").is_empty() && !is_marked(data.path()));
}

#[test]
fn a_corrupt_block_is_given_up_only_on_request_and_alone() {
    let data = tempfile::tempdir().unwrap();
    let partition = data.path().join("t-0");
    let line = format!("log decompress {}", data.path().display());
    compress_and_stop(start_filled(data.path(), &[]), data.path());
    let damaged = files(&partition, COMPRESSED).remove(0);
    corrupt_middle(&damaged);

    let refused = json(&line, DAMAGED);
    assert_eq!(refused["corrupt"][0]["start_offset"], SECOND_BLOCK.start);
    assert_eq!(refused["corrupt"][0]["end_offset"], SECOND_BLOCK.end);
    assert_eq!(files(&partition, COMPRESSED), [damaged]);
    assert!(is_marked(data.path()));

    assert_eq!(json(&format!("{line} --skip-corrupt"), 0)["corrupt"], refused["corrupt"]);
    assert!(!is_marked(data.path()));
    command(&format!("log verify {}", data.path().display()), 0);
    let kept = (0..RECORDS).filter(|offset| !SECOND_BLOCK.contains(offset));
    assert_serves(&start(data.path(), &[]), kept);
}

#[test]
fn space_is_checked_first_and_the_result_survives_a_power_loss() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let data = volume.path();
    let line = format!("log decompress {}", data.display());
    assert!(start_filled(data, &[]).stop());
    let original = closed_segments(&data.join("t-0"));
    compress_and_stop(start(data, &[]), data);

    // Two of the three segments would fit.
    volume.sync();
    let free = millrace_uring::sys::fs_info_at(data).unwrap().bytes_free;
    fs::write(data.join("ballast"), vec![1; usize::try_from(free).unwrap() - (8 << 20)]).unwrap();
    assert!(command(&line, 1).1.contains("no segment was changed"));
    assert!(files(&data.join("t-0"), COMPRESSED).len() == 3 && is_marked(data));

    fs::remove_file(data.join("ballast")).unwrap();
    volume.sync();
    command(&line, 0);
    volume.lose_power();
    volume.reattach();

    assert!(closed_segments(&data.join("t-0")) == original && !is_marked(data));
}
