//! `etcdr snapshot get`: reads etcd keys or Kubernetes objects from a backup.

use std::io::{IsTerminal as _, Write as _, stdout};
use std::path::PathBuf;

use etcdr_backup::get::FoundKeys;
use etcdr_backup::lookup::keyspace::{KeyMatches, Values, Version, find_saved_encryption_configs};
use etcdr_platform::LocalControlPlane;
use etcdr_restore_engine::kubernetes::ManifestMetadata;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::StoredKeysReport;
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ExitCode, NoticeKind, Subcommand, message};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_upkeep::exit_code;

use crate::commands::objects::{self, ObjectFlags};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::{Global, OutputFormat};
use crate::resolve::PointFlags;
use crate::{name_cache, output};

mod decode;

/// Read keys or Kubernetes objects from a backup
///
/// A single value is written to stdout unchanged, without a trailing newline. To write it back,
/// save it to a file and run `etcdctl put KEY < value`. For a prefix, kind or namespace, the
/// matching keys are listed, and `--output json` includes their values.
///
/// If the key does not exist, `snapshot get` suggests similar keys and exits with code 1. If the
/// snapshot is corrupt, the command prints whatever it can read and exits with code 20.
///
/// Looking up keys in a backup usually takes as long as reading the whole snapshot, because etcd
/// orders its records by revision rather than by key. `snapshot get` can find a single key faster
/// by using the snapshot's index. However, the command still reads the whole snapshot to list keys,
/// to find a custom resource, or to determine that a key does not exist. The index also does not
/// help if you request a point in time between two snapshots.
///
/// For a point in time, `snapshot get` builds no database. It checks the signatures, checksums and
/// continuity of what it reads, but does not compare the HashKV. `etcdr verify` does that.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("reads_values").args(["decode", "labels"]).multiple(true))]
#[command(after_long_help = "Examples:
  etcdr snapshot get latest /registry/configmaps/shop/prices > value
  etcdr snapshot get latest configmap/prices -n shop --decode
  etcdr snapshot get @02:40 deployments -n shop")]
pub(in crate::commands) struct Args {
    /// Recovery point, snapshot file or data directory. A recovery point is latest, latest~N, a
    /// snapshot ID or a unique part of one, @TIME, @rREVISION or now. With a change archive, the
    /// last three select an exact point in time
    #[arg(value_name = "NAME|FILE")]
    from: String,

    #[command(flatten)]
    objects: ObjectFlags,

    /// Print Kubernetes objects as YAML for kubectl diff and kubectl apply
    ///
    /// This works for custom resources and every built-in kind. CRDs and APIServices are printed as
    /// `v1`, and other objects in their stored API version. For a kind that has just become stable,
    /// that is a beta version, so change `apiVersion` before you apply it. The YAML omits all
    /// metadata except the name, namespace, labels and annotations.
    ///
    /// If an object has fields of a newer Kubernetes, a warning names them by number, and the exit
    /// code is 3. A value that is encrypted at rest needs its key from this host, from the host
    /// files of a snapshot, or from `--encryption-config`. Without it, the exit code is 12.
    #[arg(long)]
    decode: bool,

    /// With --decode, keep all stored metadata, such as the UID, owners and field managers
    #[arg(long, requires = "decode")]
    all_metadata: bool,

    /// The API server's EncryptionConfiguration file [default: the --encryption-provider-config of
    /// the API server on this host, and the saved ones]
    #[arg(long, value_name = "FILE", requires = "reads_values")]
    encryption_config: Option<PathBuf>,

    #[command(flatten)]
    point: PointFlags,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let selector = self.objects.to_key_selector()?;

        let reads_values = self.decode || selector.labels.is_some();
        let is_table = global.output == OutputFormat::Table && !reads_values;
        let values = if is_table { Values::Single } else { Values::All };
        let (FoundKeys { matches: mut search, unread, .. }, code) =
            objects::search_backup_keyspace(global, &self.from, self.point, &selector, values)
                .await
                .map_err(|failure| self.objects.explain_ambiguous_name(failure))?;
        name_cache::record_custom_resource_kinds(global, search.custom_kinds.clone());

        let mut encryption = Vec::new();
        if reads_values {
            encryption = self.read_encryption_configs(global, &search).await?;
        }
        let has_unreadable =
            objects::warn_about_unreadable_labels(search.retain_labeled(&encryption));
        let code = exit_code::with_warnings(code, has_unreadable);

        let Some((key, version)) = search.keys.first_key_value() else {
            return Err(
                objects::no_matching_keys_error(&self.from, &search, unread.ranges()).into()
            );
        };
        let code = objects::warn_about_unreadable_revisions(unread.ranges(), code);
        for missing in search.selector.split() {
            if !search.keys.keys().any(|key| missing.matches(key)) {
                let text = format!("nothing in {} matches {missing}", self.from);
                output::print_notice(&NoticeKind::GetMissing.with(text));
            }
        }

        if self.decode {
            let kept =
                if self.all_metadata { ManifestMetadata::All } else { ManifestMetadata::Portable };
            let is_incomplete =
                decode::print_decoded_objects(&search, &encryption, kept, global.output)?;
            return Ok(exit_code::with_warnings(code, is_incomplete));
        }

        if values == Values::Single && search.selector.is_single() && search.keys.len() == 1 {
            write_raw_value(&key_text(key), version, global.quiet)?;
        } else {
            let keys = search
                .keys
                .into_iter()
                .map(|(key, version)| version.into_stored_key(&key))
                .collect();
            output::print(
                global.output,
                StoredKeysReport { subject: self.from, keys },
                render_text,
            )?;
        }
        Ok(code)
    }

    /// Returns the given configuration, or else this host's and the saved ones that are needed.
    async fn read_encryption_configs(
        &self,
        global: &Global,
        search: &KeyMatches,
    ) -> Result<Vec<EncryptionConfig>> {
        let (path, host) = (self.encryption_config.as_deref(), LocalControlPlane::detect());
        let known = objects::read_encryption_config_or_default(path, host.as_ref())?;
        let mut configs = vec![known];
        if path.is_none() {
            let stored = search.keys.iter();
            let stored: Vec<_> =
                stored.map(|(key, version)| (&**key, &*version.value, version.at.main)).collect();
            let search = find_saved_encryption_configs(&global.settings, &stored, &configs);
            let saved = objects::saved_configs_or_note(Box::pin(search).await);
            configs.extend(saved);
        }
        Ok(configs)
    }
}

/// Writes a value to stdout unchanged. Fails if the value is binary and stdout is a terminal.
fn write_raw_value(
    key: &str,
    Version { at, value, lease, .. }: &Version,
    quiet: bool,
) -> Result<()> {
    let is_text = || {
        std::str::from_utf8(value)
            .is_ok_and(|text| !text.contains(|c: char| c.is_control() && !"\n\t".contains(c)))
    };
    if stdout().is_terminal() && !is_text() {
        let next = message![
            "Redirect the output to a file, or run ",
            Subcommand::Open,
            " to view objects with kubectl. To print an object as YAML, add --decode."
        ];
        return Err(CliError::usage(
            format!("cannot print the binary value of {key} to a terminal"),
            next,
        )
        .into());
    }

    if !quiet {
        let size = format_bytes(value.len() as u64);
        let lease_note = if *lease != 0 {
            "; its lease is not restored if you write the value back"
        } else {
            ""
        };
        output::print_notice(
            &NoticeKind::GetKey.with(format!("{key} at revision {}: {size}{lease_note}", at.main)),
        );
    }

    let mut out = output::stdout();
    out.write_all(value)?;
    Ok(out.flush()?)
}

fn render_text(report: &StoredKeysReport) -> String {
    let rows = report
        .keys
        .iter()
        .map(|key| [format!("@r{}", key.revision), format_bytes(key.size), key.key.clone()]);
    output::render_table([("CHANGED", 0), ("SIZE", 1), ("KEY", 0)], &rows.collect::<Vec<_>>())
}
