//! What the commands share that read keys: how keys and objects are named, and where they are read.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_operations::archive::{self, BuiltMoment};
use etcdr_operations::get::{EncryptionConfig, Found, KeySource};
use etcdr_operations::verify;
use etcdr_repository::{SnapshotName, unpack};
use etcdr_restore_engine::Error::{Page, Read};
use etcdr_restore_engine::kubernetes::{ObjectName, Selector};
use etcdr_schemas::report::{History, Level, UnreadRevisions};
use etcdr_schemas::{ExitCode, HasNotices as _, Hidden, NoticeKind, Progress, Subcommand, message};

use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::moments::{self, MomentFlags};
use crate::options::Global;
use crate::{files, output, replicas, resolve, times};

/// Keys of etcd, or objects of Kubernetes.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct ObjectFlags {
    /// A key of etcd, or KIND or KIND/NAME as for kubectl [default: all of the namespace]
    #[arg(value_name = "KEY|OBJECT")]
    objects: Vec<String>,

    /// Namespace of the objects [default: `default`]
    #[arg(long, short, value_name = "NAME", conflicts_with = "prefix")]
    namespace: Option<String>,

    /// Objects of every namespace
    #[arg(long, short = 'A', requires = "objects", conflicts_with_all = ["namespace", "prefix"])]
    all_namespaces: bool,

    /// All keys that begin so
    #[arg(long, requires = "objects")]
    prefix: bool,
}

impl ObjectFlags {
    /// What was typed. Without a namespace, a word that does not begin with / may be a key as well
    /// as an object.
    pub(super) fn selector(&self) -> Result<Selector, CliError> {
        let Self { objects: words, namespace, all_namespaces, prefix } = self;
        if words.is_empty() && namespace.is_none() {
            let next =
                "Name a key, an object such as `secret/db -n shop`, or a namespace: -n shop.";
            return Err(CliError::usage("no key and no object is named", next));
        }
        let only_objects = namespace.is_some() || *all_namespaces;
        let keys = words.iter().filter(|word| *prefix || word.starts_with('/')).count();
        if keys > 0 && (keys < words.len() || only_objects) {
            let next = "Name objects, or keys that begin with /, and not both.";
            return Err(CliError::usage("objects and keys are mixed", next));
        }
        let mut objects = Vec::new();
        for word in words.iter().filter(|_| keys == 0).flat_map(|word| word.split(',')) {
            match ObjectName::parse(word) {
                None if only_objects => {
                    let what = format!("{word} is no object");
                    return Err(CliError::usage(what, "Say KIND or KIND/NAME."));
                }
                object => objects.extend(object),
            }
        }
        Ok(Selector {
            keys: words.iter().filter(|_| !only_objects).map(|key| key.clone().into()).collect(),
            prefix: *prefix,
            objects,
            namespace: namespace.clone(),
            all_namespaces: *all_namespaces,
        })
    }
}

/// What `NAME|FILE` is.
pub(super) enum NameOrFile {
    Name(SnapshotName),
    File(PathBuf),
}

impl NameOrFile {
    pub(super) fn parse(global: &Global, text: &str) -> Result<Self> {
        if Path::new(text).is_file() {
            return Ok(Self::File(text.into()));
        }
        if text.contains('/') && !global.settings.config.repository.has_files() {
            let next = "Check the path. Of a data directory, it is member/snap/db.";
            return Err(CliError::usage(format!("there is no file {text}"), next).into());
        }
        Ok(Self::Name(times::name(text)?))
    }
}

/// A state of a cluster that keys are read from.
pub(super) struct OpenedKeys {
    pub(super) source: KeySource,
    /// A name that means the same tomorrow.
    pub(super) label: String,
    /// The exit code of a command that reads it: there may have been warnings.
    pub(super) code: ExitCode,
}

impl OpenedKeys {
    /// Opens what a name or a path means.
    pub(super) async fn open(global: &Global, from: &str, moment: MomentFlags) -> Result<Self> {
        match NameOrFile::parse(global, from)? {
            NameOrFile::File(path) => {
                check(&path, from).await?;
                let source = KeySource::file(&path)?;
                Ok(Self { source, label: from.to_owned(), code: ExitCode::Done })
            }
            NameOrFile::Name(name) => match Self::by_name(global, &name, moment).await {
                Err(error) => Err(replicas::advised(global, &name, error).await),
                opened => opened,
            },
        }
    }

    async fn by_name(global: &Global, name: &SnapshotName, moment: MomentFlags) -> Result<Self> {
        let global = &replicas::newest(global, name).await?;
        if global.settings.config.repository.has_files() {
            let fetched = files::fetch(global, name).await?;
            let (path, file) = (fetched.path(), &fetched.file.facts);
            check(&path, &file.name).await?;
            let label = format!("{:08x}", file.id.nonce());
            return Ok(Self { source: KeySource::file(&path)?, label, code: ExitCode::Done });
        }
        let (repository, identities) = (global.open().await?, global.identities()?);
        let finder = moments::finder(global, &repository, &identities);
        match moment.build(global, &repository, name, History::All, &moments::temporary).await {
            Ok(Some(built)) => Self::built(&built),
            Ok(None) => {
                let named = resolve::find(global, &repository, name).await?;
                let source = KeySource::snapshot(&finder, &named.id).await?;
                Ok(Self { source, label: named.id.to_string(), code: named.code() })
            }
            // No sound snapshot leads there, and the damaged one may still have these keys.
            Err(error) if has_damaged_snapshot(&error) => {
                let Some(found) = moment.find(global, &finder, name).await? else {
                    return Err(error);
                };
                output::notice(&NoticeKind::GetCorruptBase.with(format!("{error:#}")));
                let source = KeySource::moment(&finder, &found).await?;
                Ok(Self { source, label: format!("@r{}", found.revision), code: ExitCode::Damaged })
            }
            Err(error) => Err(error),
        }
    }

    /// The file of the moment can be read as long as it is open.
    fn built(built: &BuiltMoment) -> Result<Self> {
        output::notices(&built.notices(), false);
        let source = KeySource::file(&built.written.path())?;
        Ok(Self {
            source,
            label: format!("@r{}", built.found.revision),
            code: moments::code(built),
        })
    }
}

/// Not where the rows can be read and have another hash: nobody knows which of them are wrong.
fn has_damaged_snapshot(error: &Failure) -> bool {
    let Some(archive::Error::Damaged { source, .. }) = error.downcast_ref() else { return false };
    matches!(**source, archive::Error::Engine(Read { .. } | Page { .. }))
}

/// Compares a file with the digest at its end, where it has one.
async fn check(path: &Path, name: &str) -> Result<()> {
    let hidden: Arc<dyn Progress> = Arc::new(Hidden);
    let report = verify::file(path, unpack::open(path)?, Level::Content, &hidden).await?;
    for finding in &report.findings {
        output::notice(&NoticeKind::GetFinding.with(finding.message.clone()));
    }
    if report.ok {
        return Ok(());
    }
    Err(CliError {
        what: format!("{name} is damaged"),
        safe: "Nothing was written.".into(),
        next: "Take another snapshot.".into(),
        code: ExitCode::Damaged,
    }
    .into())
}

/// Names what damage has put out of reach, and gives the exit code in the place of `code`.
pub(super) fn say_unread(unread: &[UnreadRevisions], code: ExitCode) -> ExitCode {
    for UnreadRevisions { first, last } in unread {
        let last = last.map_or("its end".to_owned(), |last| format!("@r{last}"));
        output::notice(&NoticeKind::GetUnreadableRevisions.with(format!(
            "the snapshot is damaged from @r{first} to {last}: a key that was written then is \
             missing, or is given as it was before"
        )));
    }
    if unread.is_empty() { code } else { ExitCode::Damaged }
}

/// The error when nothing was found.
pub(super) fn missing(from: &str, found: &Found) -> CliError {
    let what = match &found.selector {
        Selector { prefix: true, .. } => "no key that begins with",
        Selector { keys, .. } if keys.is_empty() => "no object for",
        _ => "no key",
    };
    let next = message![
        "Where changes are archived, ",
        Subcommand::StreamHistory.args(["KEY"]),
        " (or --prefix) shows when it was deleted, and which moment has it. With a shorter \
         beginning and --prefix, the keys that are there are listed."
    ];
    let part = if found.unread.is_empty() { "" } else { "what can be read of " };
    CliError {
        what: format!("{part}{from} has {what} {}{}", found.selector, nearest(found)),
        safe: "Nothing was written.".into(),
        next,
        code: say_unread(&found.unread, ExitCode::Failed),
    }
}

/// The end of a sentence that says that a key is not there.
pub(super) fn nearest(found: &Found) -> String {
    match found.nearest.as_slice() {
        [] => String::new(),
        names => format!("; nearest: {}", names.join(", ")),
    }
}

/// Reads the file of `--encryption-config`.
pub(super) fn encryption_config(path: Option<&Path>) -> Result<EncryptionConfig, CliError> {
    let Some(path) = path else { return Ok(EncryptionConfig::default()) };
    EncryptionConfig::read(path).map_err(|error| {
        let next = "Name the file of the API server's --encryption-provider-config: \
                    --encryption-config FILE.";
        let what = format!("cannot read {}: {error}", path.display());
        CliError { code: ExitCode::Key, ..CliError::usage(what, next) }
    })
}
