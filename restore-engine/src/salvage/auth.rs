//! Applies changes to users and roles, and checks permissions, as etcd's auth store does.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_schemas::{Behavior, Sha256Digest};
use prost::Message;

use super::keys::LiveKeys;
use super::members::all_have;
use super::outcome::{ApplyEntryError, ApplyEntryResult, RequestOutcome};
use super::small_buckets::InMemoryBuckets;
use crate::format::buckets::auth::{ENABLED, REVISION};
use crate::format::buckets::{AUTH, AUTH_ROLES, AUTH_USERS};
use crate::format::request::{
    AuthChange, AuthenticatedUser, KeyRange, KvOperation, LoggedPassword,
};

pub(super) const ROOT_USER_AND_ROLE: &[u8] = b"root";
/// The maximum number of plain-text passwords in one replay. Hashing each takes about 60 ms.
const MAX_PLAINTEXT_PASSWORDS: usize = 1000;
/// The maximum password length that bcrypt supports. Depending on its version, etcd's Go library
/// truncates or rejects a longer password.
const MAX_PASSWORD_BYTES: usize = 72;
/// The default of etcd's `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;
const VERSION_DEPENDENT_REASON: &str =
    "only some etcd versions allow this user to make the request";

// The values of `authpb.Permission.Type`.
const PERMISSION_READ: u64 = 0;
const PERMISSION_WRITE: u64 = 1;
const PERMISSION_READ_WRITE: u64 = 2;

/// etcd's `authpb.User` message.
#[derive(Clone, PartialEq, Message)]
struct User {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    roles: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserOptions>,
}

/// etcd's `authpb.UserAddOptions` message.
#[derive(Clone, Copy, PartialEq, Message)]
struct UserOptions {
    #[prost(bool, tag = "1")]
    no_password: bool,
}

/// etcd's `authpb.Role` message.
#[derive(Clone, PartialEq, Message)]
struct Role {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

/// etcd's `authpb.Permission` message.
#[derive(Clone, PartialEq, Message)]
struct Permission {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    range_end: Vec<u8>,
}

impl User {
    fn is_admin(&self) -> bool {
        self.roles.iter().any(|role| role == ROOT_USER_AND_ROLE)
    }
}

impl Permission {
    fn range(&self) -> KeyRange<'_> {
        KeyRange { key: &self.key, end: &self.range_end }
    }

    fn matches_range(&self, range: KeyRange<'_>) -> bool {
        self.key == range.key && self.range_end == range.end
    }
}

/// Returns `true` if authentication is enabled.
pub(super) fn is_auth_enabled(buckets: &InMemoryBuckets) -> bool {
    buckets.get(AUTH, ENABLED) == Some(&[1])
}

/// Returns the current auth revision, which starts at 1.
pub(super) fn auth_revision(buckets: &InMemoryBuckets) -> u64 {
    let stored = buckets.get(AUTH, REVISION).and_then(|bytes| bytes.try_into().ok());
    stored.map_or(1, u64::from_be_bytes).max(1)
}

/// Reads and decodes the user or role called `name`.
fn read_user_or_role<T: Message + Default>(
    buckets: &InMemoryBuckets,
    bucket: &[u8],
    name: &[u8],
) -> ApplyEntryResult<Option<T>> {
    let decoded = buckets.get(bucket, name).map(T::decode).transpose();
    decoded
        .map_err(|_| ApplyEntryError::NotReproducible("a user or role in the database is corrupt"))
}

// Permission checks.

/// The permissions of the user who made a request.
pub(super) struct CallerPermissions {
    /// Whether the caller exists and has the root role, or authentication is disabled.
    is_admin: bool,
    /// Whether the caller authenticated before the last change to users or roles.
    has_stale_token: bool,
    /// Whether every member checks the same permissions, whatever its patch release.
    has_uniform_rules: bool,
    /// The permissions of all of the caller's roles, sorted by key.
    permissions: Vec<Permission>,
}

impl CallerPermissions {
    pub(super) fn for_caller(
        buckets: &InMemoryBuckets,
        caller: AuthenticatedUser<'_>,
    ) -> ApplyEntryResult<Self> {
        const MAX_PERMISSIONS: usize = 100_000;
        let has_uniform_rules = all_have(buckets, Behavior::HasUniformAuthRules)
            && all_have(buckets, Behavior::ChecksReadsOnAllMembers);
        if !is_auth_enabled(buckets) {
            let permissions = Vec::new();
            return Ok(Self {
                is_admin: true,
                has_stale_token: false,
                has_uniform_rules,
                permissions,
            });
        }

        let user: User = read_user_or_role(buckets, AUTH_USERS, caller.user)?.unwrap_or_default();
        let mut permissions = Vec::new();
        for role in user.roles.iter().filter(|_| !user.is_admin()) {
            let role: Role = read_user_or_role(buckets, AUTH_ROLES, role)?.unwrap_or_default();
            permissions.extend(role.permissions);
            if permissions.len() > MAX_PERMISSIONS {
                return Err(ApplyEntryError::NotReproducible(
                    "the user who made the request has too many permissions to evaluate",
                ));
            }
        }
        permissions.retain(|granted| !granted.key.is_empty() && !granted.range().is_inverted());
        permissions.sort_by(|a, b| a.key.cmp(&b.key));

        let has_stale_token = caller.auth_revision < auth_revision(buckets);
        Ok(Self { is_admin: user.is_admin(), has_stale_token, has_uniform_rules, permissions })
    }

    pub(super) const fn check_admin(&self) -> RequestOutcome {
        RequestOutcome::accepted_if(self.is_admin)
    }

    /// Checks a request to revoke a lease, or to attach a key to it.
    pub(super) fn check_lease(&self, lease: i64, keys: &LiveKeys) -> RequestOutcome {
        if self.is_admin && self.has_uniform_rules {
            return RequestOutcome::Accepted;
        }
        let attached = keys
            .attached_to_lease(lease)
            .map(|key| self.check_range(PERMISSION_WRITE, KeyRange::single_key(key)));
        let verdict = attached.max().unwrap_or(RequestOutcome::Accepted);
        // Newer versions skip this check for an admin, even one with an outdated token.
        if self.is_admin { verdict.unknown_if_rejected(VERSION_DEPENDENT_REASON) } else { verdict }
    }

    /// Checks a put, a delete, or both branches of a transaction.
    pub(super) fn check_operation(
        &self,
        operation: &KvOperation<'_>,
        keys: &LiveKeys,
    ) -> RequestOutcome {
        if self.is_admin && !self.has_stale_token {
            return RequestOutcome::Accepted;
        }
        match operation {
            KvOperation::Range { range, .. } => self.check_range(PERMISSION_READ, *range),
            KvOperation::Delete { range, prev_kv } => self.check_write(*range, *prev_kv),
            KvOperation::Put(put) => {
                let verdict = self.check_write(KeyRange::single_key(put.key), put.prev_kv);
                verdict.max(self.check_lease(put.lease, keys))
            }
            KvOperation::Txn(txn) => {
                let compares = txn
                    .compares
                    .iter()
                    .map(|compare| self.check_range(PERMISSION_READ, compare.range));
                let branches =
                    txn.branch_operations().map(|inner| self.check_txn_operation(inner, keys));
                compares.chain(branches).max().unwrap_or(RequestOutcome::Accepted)
            }
        }
    }

    /// Checks an operation inside a transaction. Older etcd versions do not check nested
    /// transactions, or the lease and `prev_kv` of a put.
    fn check_txn_operation(&self, operation: &KvOperation<'_>, keys: &LiveKeys) -> RequestOutcome {
        let strict = self.check_operation(operation, keys);
        if self.has_uniform_rules {
            return strict;
        }
        let on_every_version = match operation {
            KvOperation::Put(put) => {
                self.check_range(PERMISSION_WRITE, KeyRange::single_key(put.key))
            }
            KvOperation::Txn(_) => RequestOutcome::Accepted,
            KvOperation::Delete { .. } => strict,
            // Members that do not respond to the client remove these reads before checking
            // permissions.
            KvOperation::Range { .. } => {
                return strict.unknown_if_rejected(
                    "the request includes a read, and only some members check \
                     the permission for that read",
                );
            }
        };
        on_every_version.max(strict.unknown_if_rejected(VERSION_DEPENDENT_REASON))
    }

    fn check_write(&self, range: KeyRange<'_>, also_reads: bool) -> RequestOutcome {
        let read_verdict = if also_reads {
            self.check_range(PERMISSION_READ, range)
        } else {
            RequestOutcome::Accepted
        };
        read_verdict.max(self.check_range(PERMISSION_WRITE, range))
    }

    /// Checks that the caller's permissions of type `kind` cover all of `range`.
    fn check_range(&self, kind: u64, range: KeyRange<'_>) -> RequestOutcome {
        if self.has_stale_token || self.is_admin {
            return RequestOutcome::accepted_if(!self.has_stale_token);
        }
        if range.is_inverted() {
            return RequestOutcome::Unknown(
                "the request has a key range that ends before it starts",
            );
        }

        let limit = range.exclusive_end();
        let mut covered_to = range.key.to_vec();
        for granted in self
            .permissions
            .iter()
            .filter(|permission| [kind, PERMISSION_READ_WRITE].contains(&permission.kind))
        {
            if granted.key > covered_to {
                break;
            }
            let Some(end) = granted.range().exclusive_end() else {
                return RequestOutcome::Accepted;
            };
            covered_to = covered_to.max(end);
        }
        RequestOutcome::accepted_if(limit.is_some_and(|limit| covered_to >= limit))
    }
}

// Changes to users and roles.

/// The latest plain-text password of each user. Hashing is deferred, because only the last password
/// matters.
#[derive(Default)]
pub(super) struct PlaintextPasswords(BTreeMap<Vec<u8>, Vec<u8>>);

impl PlaintextPasswords {
    /// Hashes the passwords and stores them in the user records. The salts are derived from `seed`,
    /// so the output is deterministic.
    pub(super) fn store_hashes(
        self,
        buckets: &mut InMemoryBuckets,
        seed: &[u8],
    ) -> ApplyEntryResult {
        for (name, password) in self.0 {
            let Some(mut user) = read_user_or_role::<User>(buckets, AUTH_USERS, &name)? else {
                continue;
            };
            let digest = Sha256Digest::of(&[seed, &name].concat());
            let salt = digest.as_bytes().first_chunk().copied().unwrap_or_default();
            user.password = hash_password(&password, salt, BCRYPT_COST)?.into_bytes();
            buckets.put(AUTH_USERS, &name, user.encode_to_vec())?;
        }
        Ok(())
    }
}

/// Returns the bcrypt hash of `password` in the `$2a$` format, which etcd writes.
fn hash_password(password: &[u8], salt: [u8; 16], cost: u32) -> ApplyEntryResult<String> {
    let Ok(hash) = bcrypt::hash_with_salt(password, cost, salt) else {
        return Err(ApplyEntryError::NotReproducible("the bcrypt cost is out of range"));
    };
    Ok(hash.format_for_version(bcrypt::Version::TwoA))
}

/// Returns `true` if `change` would leave the auth data unchanged, even if an admin requested it.
pub(super) fn is_noop_auth_change(
    buckets: &InMemoryBuckets,
    change: AuthChange<'_>,
) -> ApplyEntryResult<bool> {
    let before = buckets.clone_buckets(&[AUTH, AUTH_ROLES, AUTH_USERS]);
    let mut after = before.clone();
    AuthStore { buckets: &mut after, passwords: &mut PlaintextPasswords::default() }
        .apply(change)?;
    Ok(after == before)
}

/// A mutable view of the users and roles, used to apply one change.
pub(super) struct AuthStore<'a> {
    pub(super) buckets: &'a mut InMemoryBuckets,
    pub(super) passwords: &'a mut PlaintextPasswords,
}

impl AuthStore<'_> {
    /// Applies a change by an admin. An invalid change has no effect, as in etcd.
    pub(super) fn apply(&mut self, change: AuthChange<'_>) -> ApplyEntryResult {
        if self.apply_change(change)? {
            let next = auth_revision(self.buckets).saturating_add(1);
            self.buckets.put(AUTH, REVISION, next.to_be_bytes().to_vec())?;
        }
        Ok(())
    }

    /// Applies a change, and returns `true` if the auth revision must be incremented.
    fn apply_change(&mut self, change: AuthChange<'_>) -> ApplyEntryResult<bool> {
        let enabled = is_auth_enabled(self.buckets);
        match change {
            AuthChange::Enable => {
                if self.user(ROOT_USER_AND_ROLE)?.is_some_and(|root| root.is_admin()) {
                    self.buckets.put(AUTH, ENABLED, vec![1])?;
                }
                Ok(false)
            }
            AuthChange::Disable if enabled => {
                self.buckets.put(AUTH, ENABLED, vec![0]).map(|()| true)
            }
            AuthChange::Disable => Ok(false),
            AuthChange::DeleteUser { user: ROOT_USER_AND_ROLE }
            | AuthChange::DeleteRole { role: ROOT_USER_AND_ROLE }
            | AuthChange::RevokeRole { user: ROOT_USER_AND_ROLE, role: ROOT_USER_AND_ROLE }
                if enabled =>
            {
                Ok(false)
            }
            AuthChange::AddUser { user, password, no_password } => {
                if user.is_empty() || self.user(user)?.is_some() {
                    return Ok(false);
                }
                let options = Some(UserOptions { no_password });
                self.set_password(
                    User { name: user.to_vec(), options, ..User::default() },
                    password,
                )
            }
            AuthChange::ChangePassword { user, password } => {
                let Some(user) = self.user(user)? else { return Ok(false) };
                if password.plain.is_empty() && password.hashed.is_empty() && has_password(&user) {
                    if all_have(self.buckets, Behavior::HasUniformAuthRules) {
                        self.passwords.0.remove(&user.name);
                        self.put_user(&User { password: Vec::new(), ..user })?;
                        return Ok(true);
                    }
                    return Err(ApplyEntryError::NotReproducible(
                        "the request sets an empty password, and etcd versions \
                         differ in how they store one",
                    ));
                }
                self.set_password(user, password)
            }
            AuthChange::DeleteUser { user } => {
                self.passwords.0.remove(user);
                Ok(self.buckets.remove(AUTH_USERS, user))
            }
            AuthChange::GrantRole { user, role } => self.grant_role(user, role),
            AuthChange::RevokeRole { user, role } => self.revoke_role(user, role),
            AuthChange::AddRole { role } => {
                if role.is_empty() || self.role(role)?.is_some() {
                    return Ok(false);
                }
                self.put_role(&Role { name: role.to_vec(), permissions: Vec::new() })
            }
            AuthChange::DeleteRole { role } => self.delete_role(role),
            AuthChange::GrantPermission { role, kind, range } => {
                self.grant_permission(role, kind, range)
            }
            AuthChange::RevokePermission { role, range } => {
                let Some(mut role) = self.role(role)? else { return Ok(false) };
                let original_len = role.permissions.len();
                role.permissions.retain(|granted| !granted.matches_range(range));
                if role.permissions.len() == original_len {
                    Ok(false)
                } else {
                    self.put_role(&role)
                }
            }
        }
    }

    fn set_password(
        &mut self,
        mut user: User,
        password: LoggedPassword<'_>,
    ) -> ApplyEntryResult<bool> {
        /// Reserves space for the hash until it is computed.
        const HASH_PLACEHOLDER: [u8; 60] = [b'*'; 60];
        let is_plain = has_password(&user) && password.hashed.is_empty();
        if is_plain && password.plain.len() > MAX_PASSWORD_BYTES {
            return Err(ApplyEntryError::NotReproducible(
                "the password in the request is so long that only some etcd versions accept it",
            ));
        }
        if is_plain && self.passwords.0.len() >= MAX_PLAINTEXT_PASSWORDS {
            return Err(ApplyEntryError::NotReproducible(
                "the WAL contains more plain-text passwords than etcdr can replay",
            ));
        }

        user.password = match STANDARD.decode(password.hashed) {
            _ if is_plain => HASH_PLACEHOLDER.to_vec(),
            _ if !has_password(&user) => Vec::new(),
            Ok(hash) => hash,
            Err(_) => return Ok(false),
        };
        self.put_user(&user)?;

        self.passwords.0.remove(&user.name);
        if is_plain {
            self.passwords.0.insert(user.name, password.plain.to_vec());
        }
        Ok(true)
    }

    fn grant_role(&mut self, user: &[u8], role: &[u8]) -> ApplyEntryResult<bool> {
        let Some(mut user) = self.user(user)? else { return Ok(false) };
        let exists = role == ROOT_USER_AND_ROLE || self.role(role)?.is_some();
        if !exists || user.roles.iter().any(|granted| granted == role) {
            return Ok(false);
        }
        user.roles.push(role.to_vec());
        user.roles.sort();
        self.put_user(&user)
    }

    fn revoke_role(&mut self, user: &[u8], role: &[u8]) -> ApplyEntryResult<bool> {
        let Some(mut user) = self.user(user)? else { return Ok(false) };
        let original_len = user.roles.len();
        user.roles.retain(|granted| granted != role);
        if user.roles.len() == original_len { Ok(false) } else { self.put_user(&user) }
    }

    fn delete_role(&mut self, role: &[u8]) -> ApplyEntryResult<bool> {
        if self.role(role)?.is_none() {
            return Ok(false);
        }
        // Read every user first, so that a corrupt one stops the replay before anything changes.
        let names: Vec<_> = self.buckets.keys(AUTH_USERS).map(<[u8]>::to_vec).collect();
        names.iter().try_for_each(|name| self.user(name).map(drop))?;

        for name in names {
            self.revoke_role(&name, role)?;
        }
        Ok(self.buckets.remove(AUTH_ROLES, role))
    }

    fn grant_permission(
        &mut self,
        role: &[u8],
        kind: u64,
        range: KeyRange<'_>,
    ) -> ApplyEntryResult<bool> {
        let Some(mut role) = self.role(role)? else { return Ok(false) };
        if range.key.is_empty() || range.is_inverted() {
            if all_have(self.buckets, Behavior::HasUniformAuthRules) {
                return Ok(false);
            }
            return Err(ApplyEntryError::NotReproducible(
                "only some etcd versions accept the key range in the request",
            ));
        }

        // etcd only compares the first permission whose key is not less than the requested key.
        let first = role.permissions.iter_mut().find(|granted| granted.key.as_slice() >= range.key);
        if let Some(existing) = first.filter(|granted| granted.matches_range(range)) {
            existing.kind = kind;
        } else {
            let added = Permission { kind, key: range.key.to_vec(), range_end: range.end.to_vec() };
            role.permissions.push(added);
            role.permissions.sort_by(|a, b| a.key.cmp(&b.key));
        }
        self.put_role(&role)
    }

    fn user(&self, name: &[u8]) -> ApplyEntryResult<Option<User>> {
        read_user_or_role(self.buckets, AUTH_USERS, name)
    }

    fn role(&self, name: &[u8]) -> ApplyEntryResult<Option<Role>> {
        read_user_or_role(self.buckets, AUTH_ROLES, name)
    }

    fn put_user(&mut self, user: &User) -> ApplyEntryResult<bool> {
        self.buckets.put(AUTH_USERS, &user.name, user.encode_to_vec()).map(|()| true)
    }

    fn put_role(&mut self, role: &Role) -> ApplyEntryResult<bool> {
        self.buckets.put(AUTH_ROLES, &role.name, role.encode_to_vec()).map(|()| true)
    }
}

fn has_password(user: &User) -> bool {
    user.options.is_none_or(|options| !options.no_password)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the test vectors from Openwall's crypt_blowfish.
    #[test]
    fn known_passwords_have_their_published_hashes() {
        let longest = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
        assert_eq!(longest.len(), MAX_PASSWORD_BYTES);

        for (password, expected) in [
            ("U*U", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"),
            ("", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.7uG0VCzI2bS7j6ymqJi9CdcdxiRTWNy"),
            (longest, "$2a$05$abcdefghijklmnopqrstuu5s2v8.iXieOjg/.AySBTTZIIVFJeBui"),
        ] {
            let salt = expected.parse::<bcrypt::HashParts>().unwrap().get_salt_raw();
            assert_eq!(hash_password(password.as_bytes(), salt, 5).unwrap(), expected);
        }
    }
}
