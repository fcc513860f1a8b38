//! Controller registration.
//!
//! Tools discover controllers through their registrations, and a feature cannot be raised above the
//! level that every controller supports. The voter set is managed separately, by the quorum.
//! Source: KIP-919.

use super::{METADATA_VERSION, Refusal, RefusalKind};
use crate::image::Image;
use crate::record::{Record, RegisterControllerRecord, UnregisterControllerRecord};
use crate::types::BrokerId;

/// The first `metadata.version` level in which controllers register.
pub const CONTROLLERS_SINCE: i16 = 15;

/// Registers a controller, replacing the registration of its previous process.
pub fn register_controller(
    image: &Image,
    registration: RegisterControllerRecord,
) -> Result<Vec<Record>, Refusal> {
    check_level(image, CONTROLLERS_SINCE, "registrations")?;
    Ok(vec![Record::RegisterController(registration)])
}

/// Unregisters a controller.
///
/// `active` is the id of the active controller, which cannot unregister itself.
pub fn unregister_controller(
    image: &Image,
    active: i32,
    id: BrokerId,
) -> Result<Vec<Record>, Refusal> {
    if id.0 == active {
        let message = "Controller cannot unregister itself while it is active.";
        return Err(Refusal::new(RefusalKind::InvalidRequest, message));
    }
    if image.controllers().all(|controller| controller.id != id) {
        let message = format!("Controller ID {id} is not currently registered.");
        return Err(Refusal::new(RefusalKind::ControllerIdNotRegistered, message));
    }

    check_level(image, UNREGISTERING_SINCE, "unregistration")?;
    Ok(vec![Record::UnregisterController(UnregisterControllerRecord { controller_id: id })])
}

/// Requires a `metadata.version` level, because older nodes stop at a record type they do not know.
fn check_level(image: &Image, since: i16, operation: &str) -> Result<(), Refusal> {
    if image.feature_level(METADATA_VERSION) >= since {
        return Ok(());
    }
    let message =
        format!("The current MetadataVersion is too old to support controller {operation}.");
    Err(Refusal::new(RefusalKind::UnsupportedVersion, message))
}

/// The first `metadata.version` level in which controllers can be unregistered (4.4-IV2).
const UNREGISTERING_SINCE: i16 = 33;
