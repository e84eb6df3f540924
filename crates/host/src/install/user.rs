//! Finds or creates the user that runs the services.

use etcdr_platform::program::run_program;

use super::changes::Owner;

pub(super) const USER: &str = "etcdr";

/// Returns the user and group ID of the user with this name or ID.
pub(super) async fn look_up(user: &str) -> Result<Owner, String> {
    let entry = run_program("getent", &["passwd", user]).await?;
    let mut ids = entry.split(':').skip(2).map_while(|id| id.parse().ok());
    ids.next().zip(ids.next()).ok_or_else(|| format!("the user {user} has no IDs"))
}

/// Returns the IDs of the services' user. If it is missing, it is created, with `uid` if given.
pub(super) async fn create(uid: Option<u32>) -> Result<Owner, String> {
    if let Ok(ids) = look_up(USER).await {
        return Ok(ids);
    }
    let options = "--system --user-group --no-create-home --home-dir /nonexistent --shell \
                   /usr/sbin/nologin";
    let uid = uid.map(|uid| format!("--uid={uid}"));
    let arguments: Vec<_> = options.split(' ').chain(uid.as_deref()).chain([USER]).collect();
    run_program("useradd", &arguments).await?;
    look_up(USER).await
}
