//! Selects the process that runs a volume's engine, and its engine image.
//!
//! *Rules.* A dedicated process has its own port, which hosts must know, so the choice is made when the volume is
//! attached. Its image can be changed online. An engine is only given an image that its node has.

use addax_api::condition;
use addax_api::volume::CONDITION_ENGINE_CURRENT;

use super::Pass;
use crate::engine_image;
use crate::model::action::Action;
use crate::model::patch;
use crate::model::predicates::wants_own_process;

/// Why the requested node cannot run the volume's image.
pub(super) fn lacks_image(pass: &Pass<'_>) -> Option<String> {
    let spec = Some(&pass.old.spec).filter(|spec| !spec.node_id.is_empty())?;
    engine_image::lacks(pass.observed, &spec.node_id, &spec.engine_image)
}

pub(super) fn step(pass: &mut Pass<'_>) {
    match change(pass) {
        Some((reason, message)) => pass.set_condition(CONDITION_ENGINE_CURRENT, false, reason, &message),
        None => {
            condition::remove(&mut pass.status().conditions, CONDITION_ENGINE_CURRENT);
        }
    }
}

/// Sets the engine's image, and returns any remaining difference from the desired state.
fn change(pass: &mut Pass<'_>) -> Option<(&'static str, String)> {
    if let Some(why) = lacks_image(pass) {
        pass.actions.push(Action::RequeueAt(patch::after(pass.now, 2)));
        return Some(("NoImage", format!("{why}; `addax engine-image ls` lists the images")));
    }
    let image = &pass.old.spec.engine_image;
    let engine = pass.engine_new.as_mut()?;
    if engine.spec.isolated && engine.spec.node_id == pass.old.spec.node_id {
        engine.spec.image.clone_from(image);
    }
    let status = engine.status.as_ref()?;
    if engine.spec.isolated != wants_own_process(pass.old, &pass.settings) {
        Some(("NextAttachment", "the engine switches to another process when the volume is next attached".to_owned()))
    } else if !status.image_error.is_empty() {
        Some(("Failed", status.image_error.clone()))
    } else {
        (!image.is_empty() && status.image != *image)
            .then(|| ("Replacing", format!("engine image {image} is not running yet")))
    }
}
