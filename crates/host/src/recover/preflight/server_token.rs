//! Finds the server token without which a server cannot use the data that its host is to get.

use etcdr_node::{Client, ConnectOptions};
use etcdr_platform::member::LocalMember;
use etcdr_platform::server_token::{BootstrapKeys, NO_BOOTSTRAP_KEY, Token, TokenStore};
use etcdr_platform::snapshot_files::{SavedFileSearch, Searched};

use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::context::Context;
use crate::recover::probe::facts::RecoveryFacts;

fn token_error(reason: &str, advice: String, commands: Vec<String>) -> Error {
    RecoverError::WrongToken { reason: reason.to_owned(), advice, commands }.into()
}

/// Returns the token of the cluster at `connect`, or `None` if the platform has no tokens.
pub(crate) async fn token_of_cluster(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    host: &LocalMember,
    connect: &ConnectOptions,
) -> Result<Option<Token>, Error> {
    let Some(tokens) = &host.profile.tokens else { return Ok(None) };
    let keys = BootstrapKeys::of_cluster(&Client::connect(connect).await?).await?;
    let token = find_token(context, facts, tokens, &keys).await?;
    Ok(Some(token))
}

/// Returns the token that matches `keys`, from this host or else from any snapshot.
pub(super) async fn find_token(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    tokens: &TokenStore,
    keys: &BootstrapKeys,
) -> Result<Token, Error> {
    if keys.is_empty() {
        let advice = "Check --repository and --cluster.".to_owned();
        return Err(token_error(NO_BOOTSTRAP_KEY, advice, Vec::new()));
    }

    let file = tokens.file.display();
    let settings = context.settings;
    let mut found = tokens.find(keys)?;
    let mut place = "this host's settings".to_owned();
    if found.is_none() && facts.backups.snapshot_manifest.is_some() {
        let repository = &settings.open().await?;
        let identities = &settings.identities()?;
        let search = SavedFileSearch { repository, cluster: &settings.config.cluster, identities };
        if let Searched::Found((id, token)) = keys.find_saved_token(search).await? {
            found = Some(token);
            place = format!("`etcdr snapshot export {id} --files DIR`");
        }
    }
    let Some(token) = found else {
        let reason = "neither this host nor the backups have the server token of that data";
        let advice = format!("Put the token of that time in {file}.");
        return Err(token_error(reason, advice, Vec::new()));
    };

    if let Some((configured, files)) = &tokens.configured
        && !keys.accept(configured)
    {
        let mut advice = "etcdr has the right token, but does not edit your files. Remove any \
            --token from the unit, and disable the other settings:"
            .to_owned();
        if facts.host_health.needs_restorable_files {
            advice.insert_str(0, "First restore the settings with `etcdr recover --files --yes`. ");
        }
        let reason = "the configured server token does not match that data";
        return Err(token_error(reason, advice, vec![TokenStore::removal_command(files)]));
    }

    // The printed steps use the token's file, which they restore only if it is missing.
    let mut in_file = tokens.current()?;
    if in_file.is_none()
        && let Some(saved) = &facts.backups.host_files
        && let Some(content) = saved.content(&tokens.file)
    {
        in_file = Token::parse(content);
    }
    if !facts.is_automated() && !in_file.is_some_and(|token| keys.accept(&token)) {
        let advice = format!("Keep a copy of {file}, and put the token from {place} there.");
        return Err(token_error("that data needs another server token", advice, Vec::new()));
    }
    Ok(token)
}
