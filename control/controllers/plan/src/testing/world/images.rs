//! Backing images in the simulated cluster.

use addax_api::backing_image::{ImageSource, ImageState, ImportStatus};
use addax_api::volume::CONDITION_SCHEDULED;
use addax_api::{BackingImage, BackingImageSpec, BackingImageStatus, Replica};

use super::*;
use crate::testing::builders::meta;

impl World {
    fn want_image(&mut self, source: ImageSource) {
        let spec = BackingImageSpec::with_source(source);
        self.truth.backing_images.put(Arc::new(BackingImage { metadata: meta("os"), spec, status: None }));
    }

    fn want_backed(&mut self, name: &str) {
        self.truth = self.truth.clone().with(volume(name));
        let mut object = self.truth.volumes.get(name).unwrap().clone();
        object.spec.backing_image = "os".to_owned();
        self.truth.volumes.put(Arc::new(object));
    }

    fn image(&self) -> BackingImageStatus {
        self.truth.backing_images.get("os").unwrap().status.clone().unwrap()
    }

    pub(super) fn copies(&self) -> Vec<Replica> {
        self.truth.replicas.of_volume("addax-image-os").cloned().collect()
    }

    /// Asserts that the volume is healthy, and that each replica is a clone of the only copy on its disk.
    fn assert_backed(&self, volume: &str) {
        assert_eq!(self.status(volume).robustness, Robustness::Healthy, "{:?}", self.status(volume));
        for replica in self.truth.replicas.of_volume(volume) {
            let local = self.copies().into_iter().filter(|copy| copy.spec.node_id == replica.spec.node_id);
            assert_eq!(
                local.map(|copy| copy.name_any()).collect::<Vec<_>>(),
                [replica.spec.sources[0].replica.clone()]
            );
            assert_eq!(replica.status.as_ref().unwrap().source, self.image().uuid);
        }
    }
}

/// Returns a cluster with the image `os`, whose source volume has been deleted.
pub(super) fn world_with_image() -> World {
    let mut world = world_with_volume();
    world.want_image(ImageSource { volume: "v".to_owned(), ..ImageSource::default() });
    world.settle();
    assert_eq!((world.image().state, world.image().ready_copies), (ImageState::Ready, 2), "{:?}", world.image());
    assert!(world.truth.snapshots.is_empty(), "the temporary snapshot must be deleted");
    world.delete(Kind::Volume, "v");
    world.settle();
    assert_eq!(world.truth.replicas.len(), 2);
    world
}

#[test]
fn copies_follow_the_replicas_and_an_image_outlives_its_volumes() {
    let mut world = world_with_image();
    ["a", "b"].iter().for_each(|name| world.want_backed(name));
    world.settle();
    ["a", "b"].iter().for_each(|name| world.assert_backed(name));
    ["a", "b"].iter().for_each(|name| world.delete(Kind::Volume, name));
    world.settle();
    assert_eq!(world.copies().len(), 2);

    world.want_backed("c");
    world.settle();
    world.delete(Kind::BackingImage, "os");
    world.want_backed("late");
    let evicted = world.truth.replicas.of_volume("c").next().unwrap().spec.node_id.clone();
    world.evict(&evicted, true);
    world.settle();
    world.assert_backed("c");
    assert!(world.data[&evicted].is_empty());
    assert!(world.image().message.ends_with("first remove volume c"), "{:?}", world.image());
    assert!(world.says(Kind::Volume, "late", CONDITION_SCHEDULED).starts_with("BackingImageDeleting"));
    world.delete(Kind::Volume, "c");
    world.settle();
    assert!(world.truth.backing_images.is_empty() && world.data.values().all(BTreeMap::is_empty));
}

#[test]
fn a_volume_waits_for_its_image_which_does_not_pin_the_source_snapshot() {
    let mut world = world_with_volume();
    world.want_snapshot();
    world.want_backed("a");
    world.settle();
    assert!(world.says(Kind::Volume, "a", CONDITION_SCHEDULED).starts_with("NoBackingImage"));
    world.want_image(ImageSource { upload: true, ..ImageSource::default() });
    world.settle();
    assert!(world.says(Kind::Volume, "a", CONDITION_SCHEDULED).starts_with("BackingImageNotReady"));
    assert_eq!(world.truth.replicas.of_volume("a").count(), 0);

    let mut image = world.truth.backing_images.get("os").unwrap().clone();
    image.status.as_mut().unwrap().import = Some(ImportStatus { snapshot: "s1".to_owned(), ..ImportStatus::default() });
    world.truth.backing_images.put(Arc::new(image));
    world.settle();
    world.delete(Kind::Snapshot, "s1");
    world.settle();
    world.assert_backed("a");
    assert!(world.truth.snapshots.is_empty());

    let mut small = world.truth.volumes.get("a").unwrap().clone();
    small.spec.size = world.image().size - 1;
    assert_eq!(crate::image::uuid_for(&world.truth, &small).unwrap_err().reason, "TooSmall");
}

#[test]
fn rule_26_an_image_survives_a_lost_node_and_the_deletion_of_all_its_copies() {
    let mut world = world_with_image();
    let lost = world.copies()[0].spec.node_id.clone();
    world.power_off(&lost);
    world.settle();
    assert_eq!(world.image().ready_copies, 2);
    world.power_on(&lost);
    world.settle();
    assert_eq!(world.copies().len(), 2);

    world.copies().iter().for_each(|copy| world.delete(Kind::Replica, &copy.name_any()));
    world.settle();
    assert_eq!(world.image().ready_copies, 2);
    assert!(!world.copies().iter().any(Tabled::is_deleting));
}

#[test]
fn rule_27_a_disk_is_charged_once_for_an_image() {
    let mut world = world_with_image();
    let mut copy = world.copies().remove(0);
    let home = copy.spec.node_id.clone();
    copy.spec.image_copy.as_mut().unwrap().allocated_bytes = 99 * GIB;
    copy.status.as_mut().unwrap().snapshots.iter_mut().flatten().for_each(|(_, held)| held.allocated_bytes = 99 * GIB);
    world.truth.replicas.put(Arc::new(copy.clone()));
    let fits = |world: &World, number_of_replicas| {
        let plain = addax_api::VolumeSpec::with_size(2 * GIB);
        let spec = addax_api::VolumeSpec { backing_image: "os".to_owned(), number_of_replicas, ..plain };
        crate::capacity::check(&world.truth, "a", &spec, world.now()).is_ok()
    };
    assert!(fits(&world, 2) && !fits(&world, 3), "only the disks with a copy have enough space");
    // A copy requests the space of its image only until it holds it.
    copy.spec.snapshot_bytes = 99 * GIB;
    world.truth.replicas.put(Arc::new(copy.clone()));
    assert_eq!(world.truth.replicas.requested(&home, "d", 0), copy.spec.size + 99 * GIB);
    world.ticks(1);
    assert_eq!(world.truth.replicas.requested(&home, "d", 0), copy.spec.size);
}

#[test]
fn a_volume_inherits_the_sector_size_of_its_image_or_snapshot_and_cannot_contradict_it() {
    fn edit(world: &mut World, name: &str, change: impl FnOnce(&mut addax_api::VolumeSpec)) {
        let mut object = world.truth.volumes.get(name).unwrap().clone();
        change(&mut object.spec);
        world.truth.volumes.put(Arc::new(object));
    }
    let of_volume = ImageSource { volume: "v".to_owned(), ..ImageSource::default() };
    let of_snapshot = ImageSource { snapshot: "s1".to_owned(), ..ImageSource::default() };
    for source in [of_volume, of_snapshot] {
        let mut world = world_with_volume();
        edit(&mut world, "v", |spec| spec.sector_size = 512);
        world.want_snapshot();
        world.want_backed("omitted");
        edit(&mut world, "omitted", |spec| spec.sector_size = 0);
        world.want_backed("contradicting");
        world.settle();
        assert_eq!(world.truth.volumes.get("omitted").unwrap().spec.sector_size, 0);

        world.want_image(source);
        world.truth = world.truth.clone().with(volume("cloned")).with(volume("empty"));
        edit(&mut world, "empty", |spec| spec.sector_size = 0);
        edit(&mut world, "cloned", |spec| {
            spec.sector_size = 0;
            spec.source = Some(addax_api::volume::VolumeSource { snapshot: "s1".to_owned(), full: false });
        });
        world.settle();
        assert_eq!(world.truth.backing_images.get("os").unwrap().spec.sector_size, 512);
        for (name, expected) in [("omitted", 512), ("cloned", 512), ("empty", 4096)] {
            assert_eq!(world.truth.volumes.get(name).unwrap().spec.sector_size, expected, "{name}");
        }
        world.assert_backed("omitted");
        assert!(world.says(Kind::Volume, "contradicting", CONDITION_SCHEDULED).starts_with("SectorSizeMismatch"));
        assert_eq!(world.truth.replicas.of_volume("contradicting").count(), 0);
    }
}
