//! The controller plugin's side of [`addax_api::freeze`], with which it has a node plugin freeze a file system.

use addax_api::Volume;
use addax_api::freeze::{LIMIT, Response, request_patch, response, withdrawal_patch};
pub use addax_api::freeze::{NODE, Step, pending, request};
use tonic::Status;

use crate::Result;
use crate::objects::{Backoff, Objects};

/// Sends a request from the controller plugin and waits for the response.
pub async fn ask(objects: &Objects, volume: &str, node: &str, step: Step, id: &str) -> Result<()> {
    let word = step.words().0;
    let mut found: Volume = objects.patch(volume, request_patch(Some(node), step, id)).await?;
    let timeout = Backoff::of(LIMIT);
    loop {
        if request(&found) != Some((step, id)) {
            return Err(Status::aborted(format!("another snapshot of volume {volume} is being taken")));
        }
        match response(&found) {
            Some(Response::Failed(why)) => {
                return Err(Status::aborted(format!("volume {volume} on node {node}: {why}")));
            }
            Some(Response::Done | Response::Unmounted) => return Ok(()),
            None => {}
        }
        let hint = "to take the snapshot without freezing, set the parameter freeze: \"false\"";
        timeout.pause(format!("waiting for the plugin of node {node} to {word} volume {volume}; {hint}")).await?;
        found = objects.get(volume).await?;
    }
}

/// Withdraws the request, which also thaws the file system.
pub async fn withdraw(objects: &Objects, volume: &str) -> Result<()> {
    objects.patch::<Volume>(volume, withdrawal_patch()).await.map(drop)
}
