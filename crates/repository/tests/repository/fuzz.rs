//! Bounded fuzzing of the repository's parsers. The `fuzz` crate runs the same targets under
//! libFuzzer.

#[path = "../../../../tests/fuzz/bodies/archive.rs"]
mod archive;
#[macro_use]
#[path = "../../../../tests/fuzz/bounded.rs"]
mod bounded;
#[path = "../../../../tests/fuzz/empty_repository.rs"]
mod empty_repository;
#[path = "../../../../tests/fuzz/bodies/image.rs"]
mod image;
#[path = "../../../../tests/fuzz/bodies/names.rs"]
mod names;
#[path = "../../../../tests/fuzz/bodies/segment.rs"]
mod segment;

use std::path::Path;
use std::sync::Arc;

use bounded::nothing_to_fix;
use etcdr_repository::{Identities, Recipients, SealOptions};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;

use crate::support::{
    AgeKeys, compressible_bytes, incompressible_bytes, init_test_repository, save,
};

targets! {
    archive: archive::fix, 2000;
    image: image::fix, 1000;
    #[ignore = "extended: slow"]
    names: nothing_to_fix, 10_000;
    segment: segment::fix, 2000;
}

/// Saves `data` and returns a fuzz input made of the manifest's image fields and the stored object.
async fn build_image_input(data: &[u8], recipients: Option<Recipients>) -> Vec<u8> {
    let store = Arc::new(InMemory::new());
    let keys = AgeKeys::new();
    let repository = init_test_repository(store.clone(), &keys).await;
    let options = SealOptions { level: 1, workers: 1, ..SealOptions::new(recipients) };
    let image = save(&repository, 1, data, options, None).await.unwrap().image;

    let object = store.get(&object_store::path::Path::from(image.key.as_str())).await.unwrap();
    image::input(&image, &object.bytes().await.unwrap())
}

/// Checks that every image in the corpus can be read to the end. `ETCDR_BLESS=1` regenerates the
/// corpus.
#[test]
fn every_image_in_the_corpus_is_readable() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let identities = Identities::parse(image::IDENTITY, "fuzz").unwrap();
    assert!(!identities.is_empty());

    if std::env::var_os("ETCDR_BLESS").is_some() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fuzz/corpus/image");
        std::fs::create_dir_all(&dir).unwrap();
        let recipient = Recipients::parse(&[image::RECIPIENT]).unwrap();
        for (name, data, recipients) in [
            ("plain-text", compressible_bytes(3000), None),
            ("plain-noise", incompressible_bytes(2000, 1), None),
            ("sealed-text", compressible_bytes(3000), Some(recipient)),
        ] {
            let input = runtime.block_on(build_image_input(&data, recipients));
            std::fs::write(dir.join(name), input).unwrap();
        }
    }

    let corpus = bounded::corpus("image");
    assert!(corpus.len() >= 3);
    for (number, input) in corpus.iter().enumerate() {
        assert!(image::read(input).is_some_and(|size| size >= 2000), "number {number}");
    }
}

/// Other programs can use this corpus file to test their segment readers.
#[test]
fn the_segment_in_the_corpus_is_readable() {
    let corpus = bounded::corpus("segment");
    assert_eq!(corpus.iter().filter_map(|input| segment::read(input)).max(), Some(5));
}
