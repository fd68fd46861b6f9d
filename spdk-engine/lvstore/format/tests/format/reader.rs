//! The reader that copies lvols into volumes: each golden image yields the content that SPDK finds, or the right error.

use std::collections::{BTreeMap, BTreeSet};

use blobstore_format::image::{LvolReader, OpenError};
use blobstore_golden::{Case, Sparse, case, cases};
use sha2::{Digest, Sha256};

/// The unit of the manifest's digests, in bytes.
const CHUNK: u64 = 1 << 20;

/// Reads only the extents, as an import does. Returns the digests of the chunks that are not all zeroes.
fn copied(reader: &LvolReader<&Sparse>) -> BTreeMap<u64, String> {
    let mut digests = BTreeMap::new();
    for start in reader.extents(CHUNK).into_iter().flat_map(|extent| extent.step_by(CHUNK as usize)) {
        let mut bytes = vec![0xff; CHUNK.min(reader.size() - start) as usize];
        reader.read(start, &mut bytes).unwrap();
        if bytes.iter().any(|byte| *byte != 0) {
            let digest = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
            digests.insert(start / CHUNK, digest);
        }
    }
    digests
}

fn assert_copied(case: &Case, reader: &LvolReader<&Sparse>, expected: &blobstore_golden::Lvol) {
    assert_eq!(Some(reader.size()), expected.size, "{}: {}", case.name, expected.name);
    assert_eq!(copied(reader), expected.chunks, "{}: {}", case.name, expected.name);
}

#[test]
fn every_lvol_of_an_undamaged_image_is_copied_unless_it_has_an_external_snapshot() {
    for case in cases().iter().filter(|case| !case.is_damaged()) {
        let sparse = case.image();
        let (store, lvols) = case.expected().unwrap();
        for lvol in lvols {
            let is_external = case.without_external.iter().flatten().any(|name| *name == lvol.name);
            match LvolReader::open(&sparse, &lvol.name) {
                Ok(reader) if !is_external => {
                    assert_eq!(u64::from(reader.block_size()), store.io_unit_size, "{}", case.name);
                    assert_copied(case, &reader, lvol);
                }
                Err(OpenError::External { .. }) if is_external => {}
                other => panic!("{}: {}: {:?}", case.name, lvol.name, other.map(drop)),
            }
        }
        let Err(OpenError::NotFound { available, .. }) = LvolReader::open(&sparse, "") else { panic!("{}", case.name) };
        let expected: BTreeSet<String> = lvols.iter().map(|lvol| lvol.name.clone()).collect();
        assert_eq!(BTreeSet::from_iter(available), expected, "{}", case.name);
    }
}

/// `rejections.txt` has the reasons. Each corresponds to the `change` of its image in the manifest.
#[test]
fn an_lvol_of_a_damaged_image_is_copied_intact_or_rejected_for_its_damage() {
    let mut rejections = String::new();
    for case in cases().iter().filter(|case| case.is_damaged()) {
        let sparse = case.image();
        let (_, originals) = blobstore_golden::case(case.made_from.as_deref().unwrap()).expected().unwrap();
        for original in originals {
            match LvolReader::open(&sparse, &original.name) {
                Ok(reader) => assert_copied(case, &reader, original),
                Err(OpenError::Image(error)) => {
                    rejections += &format!("{}: {error}\n", case.name);
                    break;
                }
                Err(OpenError::Damaged { name, problem }) => {
                    rejections += &format!("{}: {name}: {problem}\n", case.name)
                }
                Err(OpenError::NotFound { name, .. }) => rejections += &format!("{}: {name} is not found\n", case.name),
                Err(error) => panic!("{}: {error}", case.name),
            }
        }
    }
    assert!(rejections == include_str!("rejections.txt"), "the reasons differ from rejections.txt:\n{rejections}");
}

#[test]
fn an_lvol_is_also_found_by_its_uuid_and_an_unknown_name_lists_the_lvols() {
    let base = case("crafted-base");
    let sparse = base.image();
    let first = &base.expected().unwrap().1[0];
    assert_copied(base, &LvolReader::open(&sparse, &first.uuid).unwrap(), first);
    let error = LvolReader::open(&sparse, "typo").map(drop).unwrap_err().to_string();
    assert_eq!(
        error,
        r#"the lvstore has no lvol "typo"; its lvols are "alpha", "beta", "delta", "gamma", "alpha-snap""#
    );
    let error = LvolReader::open(&case("many-200").image(), "typo").map(drop).unwrap_err().to_string();
    assert!(error.contains("addax-engine blob dump") && error.len() < 500, "{error}");
}
