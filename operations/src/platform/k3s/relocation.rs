//! Plans the files of a server that moves. The server issues its own certificates when it starts.

use etcdr_repository::{FileContent, HostFile};
use serde_json::Value;

use super::server::{GENERATED_CONFIG, NODE_ID, Server};
use crate::platform::instructions::quote_paths;
use crate::platform::readdress::contains_address;
use crate::platform::relocation::{FileChanges, Move, MoveObstacle, overlay, text_of};
use crate::platform::this_host::default_address;

const ADDRESS_SETTINGS: [&str; 3] = ["node-ip", "advertise-address", "bind-address"];

pub(super) fn plan_move(server: &Server, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle> {
    let Move { from, to, .. } = *planned;
    let drop_in = server.commands.drop_in_dir().join("zz-etcdr-move.yaml");
    let generated = server.path(GENERATED_CONFIG);
    let mut changes = FileChanges::default();
    let mut own_files = Vec::new();
    let mut text = "# Added by `etcdr recover`: this server has moved.\n".to_owned();

    for path in server.unit.definition_files.iter().chain([&generated]) {
        let Some(file) = planned.read(path)? else { continue };
        let edited = planned.readdress(&file);
        if *path == drop_in {
            text = text_of(edited.as_ref().unwrap_or(&file));
        }
        if [&drop_in, &generated].contains(&path) || planned.layout.lacks(&file) {
            changes.edited.extend(edited);
        } else if contains_address(&text_of(&file), from) {
            own_files.push(path);
        }
    }

    let mut addresses = ADDRESS_SETTINGS.iter().filter_map(|name| server.settings.get(name));
    if from != to && !own_files.is_empty() && addresses.any(|it| contains_address(it, from)) {
        let reason = format!("the server's settings still have {from}");
        let advice = format!("etcdr does not edit your files. Change that to {to}:");
        let (old, files) = (from.to_string().replace('.', r"\."), quote_paths(&own_files));
        let command = format!(r"sed -i --follow-symlinks 's/\b{old}\b/{to}/g' {files}");
        return Err(MoveObstacle::new(reason, advice).with_command(command));
    }

    // Without these settings, the server would choose another Node name or address.
    let is_unset = |name| server.settings.get(name).is_none();
    let mut added = String::new();
    if planned.is_new_machine && is_unset("node-name") {
        let node = planned.name.rsplit_once('-').map_or(planned.name, |(node, _)| node);
        // The member's name may or may not have the Node's suffix.
        let id =
            planned.read(NODE_ID.as_ref())?.filter(|_| server.settings.is_enabled("with-node-id"));
        let suffix = id.map(|file| format!("-{}", text_of(&file).trim())).unwrap_or_default();
        let node = format!("{}{suffix}", node.strip_suffix(&suffix).unwrap_or(node));
        added += &format!("node-name: {}\nwith-node-id: false\n", Value::from(node.as_str()));
        changes.node_name = Some(node);
    }
    if from != to && is_unset("node-ip") && default_address() != Some(to) {
        added += &format!("node-ip: \"{to}\"\n");
    }
    if !added.is_empty() {
        let content = FileContent::Bytes((text + &added).into());
        let file = HostFile { path: drop_in, mode: 0o644, uid: 0, gid: 0, content };
        overlay(&mut changes.edited, &[file]);
    }
    Ok(changes)
}
