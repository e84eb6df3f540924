//! Plans the files of a server that moves. The server issues its own certificates when it starts.

use etcdr_repository::{FileContent, HostFile};
use serde_json::Value;

use super::server::{GENERATED_CONFIG, NODE_ID, Server};
use crate::instructions::quote_paths;
use crate::readdress::contains_address;
use crate::relocation::{FileChanges, Move, MoveObstacle, overlay, text_of};
use crate::this_host::default_address;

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
            if let Some(edited) = edited {
                changes.edited.push(edited);
            }
        } else if contains_address(&text_of(&file), from) {
            own_files.push(path);
        }
    }

    let mut addresses = ADDRESS_SETTINGS.iter().filter_map(|name| server.settings.get(name));
    let has_old_address = addresses.any(|address| contains_address(address, from));
    if from != to && !own_files.is_empty() && has_old_address {
        let reason = format!("the server's settings still have {from}");
        let advice = format!("etcdr does not edit your files. Change that to {to}:");
        let old = from.to_string().replace('.', r"\.");
        let files = quote_paths(&own_files);
        let command = format!(r"sed -i --follow-symlinks 's/\b{old}\b/{to}/g' {files}");
        return Err(MoveObstacle::new(reason, advice).with_command(command));
    }

    // Without these settings, the server would choose another Node name or address.
    let mut added = String::new();
    if planned.is_new_machine && server.settings.get("node-name").is_none() {
        let node = node_name(server, planned)?;
        added += &format!("node-name: {}\nwith-node-id: false\n", Value::from(node.as_str()));
        changes.node_name = Some(node);
    }
    if from != to && server.settings.get("node-ip").is_none() && default_address() != Some(to) {
        added += &format!("node-ip: \"{to}\"\n");
    }

    if !added.is_empty() {
        let content = FileContent::Bytes((text + &added).into());
        let file = HostFile { path: drop_in, mode: 0o644, uid: 0, gid: 0, content };
        overlay(&mut changes.edited, &[file]);
    }
    Ok(changes)
}

/// Derives the name of the Node from that of the member.
fn node_name(server: &Server, planned: &Move<'_>) -> Result<String, MoveObstacle> {
    let node = match planned.name.rsplit_once('-') {
        Some((node, _)) => node,
        None => planned.name,
    };

    let Some(id_file) = planned.read(NODE_ID.as_ref())? else { return Ok(node.to_owned()) };
    if !server.settings.is_enabled("with-node-id") {
        return Ok(node.to_owned());
    }

    // The member's name may or may not have the Node's suffix.
    let suffix = format!("-{}", text_of(&id_file).trim());
    Ok(format!("{}{suffix}", node.strip_suffix(&suffix).unwrap_or(node)))
}
