//! The reasons why the kubelet does not run etcd's pod.

use std::path::Path;

use crate::instructions::quote_paths;
use crate::layout::ETCD;
use crate::status::{Persistence, Removal, StartObstacle, search_command};

/// Returns the obstacle of a host whose kubelet is not running.
pub fn stopped_kubelet() -> StartObstacle {
    StartObstacle {
        code: "kubelet_stopped",
        summary: "the kubelet is not running".to_owned(),
        removal: Removal::Start("Static pods cannot start without the kubelet. Restart it"),
        persistence: Persistence::Ends,
    }
}

/// `unit` runs the container runtime. A recovery restarts the kubelet, which may start that unit.
pub fn stopped_runtime(unit: &str, is_started_by_kubelet: bool) -> StartObstacle {
    StartObstacle {
        code: "runtime_stopped",
        summary: format!("the container runtime, {unit}, is not running"),
        removal: Removal::Command {
            action: "Start the container runtime",
            command: format!("systemctl start {unit}"),
        },
        persistence: if is_started_by_kubelet { Persistence::Ends } else { Persistence::Remains },
    }
}

/// Returns the obstacle of a static pod whose image cannot be pulled.
pub fn unavailable_image(image: &str, manifests: &Path) -> StartObstacle {
    StartObstacle {
        code: "image_unavailable",
        summary: format!("the kubelet cannot pull the image {image}"),
        removal: Removal::Manual {
            advice: "Correct the image's name, or make its registry reachable. To find the name:",
            command: search_command(&[manifests.join(ETCD)], image),
        },
        persistence: Persistence::Remains,
    }
}

/// Returns the obstacle of a second manifest for the same pod, at `copy`.
pub fn duplicate_manifest(copy: &Path, manifests: &Path) -> StartObstacle {
    let outside = manifests.parent().unwrap_or(Path::new("/"));
    StartObstacle {
        code: "duplicate_manifest",
        summary: format!("the kubelet also runs a copy of a manifest, {}", copy.display()),
        removal: Removal::Manual {
            advice: "Move the copy away:",
            command: format!("mv --backup=numbered -t {}", quote_paths(&[outside, copy])),
        },
        persistence: Persistence::Remains,
    }
}
