//! A MinIO server, for the tests that need real versioning, object lock and access policies.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::fleet::wait_until;
use crate::ports::free_port;
use crate::process::{self, BackgroundProcess, CommandOutput, run_to_exit};
use crate::skip;

/// The name of the user who has every permission.
pub const ADMIN: &str = "admin";

/// A MinIO server on the loopback interface, which is killed when dropped.
///
/// For `mc`, each user's name is also an alias of the server with that user's credentials.
#[derive(Debug)]
pub struct Minio {
    server: BackgroundProcess,
    tools: PathBuf,
    address: String,
    users: Vec<String>,
    dir: TempDir,
}

impl Minio {
    /// Starts a server without buckets. Returns `None`, and records a skip, if MinIO, `jq` or a
    /// recent `rclone` is not installed.
    ///
    /// # Panics
    /// Panics if the server does not start, or if a tool is missing in CI.
    #[must_use]
    pub fn start() -> Option<Self> {
        let tools = find_tools()?;
        let dir = tempfile::tempdir().expect("a temporary directory");
        let address = format!("127.0.0.1:{}", free_port());

        let mut command = process::command(tools.join("minio"));
        command.args(["server", "--address", &address, "store"]).current_dir(&dir);
        command.env("HOME", dir.path()).env("MINIO_ROOT_USER", ADMIN);
        command.env("MINIO_ROOT_PASSWORD", password(ADMIN));
        for feature in ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"] {
            command.env(feature, "off");
        }
        let server = BackgroundProcess::start(&mut command, &dir.path().join("minio.log"));

        let minio = Self { server, tools, address, users: vec![ADMIN.to_owned()], dir };
        let is_ready = || minio.mc(&["admin", "user", "list", ADMIN], &[]).code == 0;
        wait_until("MinIO is ready", is_ready, || minio.server.log());
        Some(minio)
    }

    /// Adds a user who has the policy in the file `policy`.
    ///
    /// # Panics
    /// Panics if MinIO rejects the policy.
    pub fn add_user(&mut self, user: &str, policy: &Path) {
        let policy = policy.display().to_string();
        self.mc(&["admin", "user", "add", ADMIN, user, &password(user)], &[]).assert_ok();
        self.mc(&["admin", "policy", "create", ADMIN, user, &policy], &[]).assert_ok();
        self.mc(&["admin", "policy", "attach", ADMIN, user, "--user", user], &[]).assert_ok();
        self.users.push(user.to_owned());
    }

    /// Returns the variables with which etcdr reaches the server as `user`.
    #[must_use]
    pub fn env(&self, user: &str) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ACCESS_KEY_ID", user.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", password(user)),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ENDPOINT_URL", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
        ]
    }

    /// Runs `mc` with `input` on stdin.
    pub fn mc(&self, args: &[&str], input: &[u8]) -> CommandOutput {
        let mut command = self.client(&self.tools.join("mc"), args);
        command.env("MC_UPDATE", "off");
        for user in &self.users {
            let url = format!("http://{user}:{}@{}", password(user), self.address);
            command.env(format!("MC_HOST_{user}"), url);
        }
        run_to_exit(&mut command, input)
    }

    /// Runs `rclone` as `user`, without retries. The server is the remote `:s3:`.
    pub fn rclone(&self, user: &str, args: &[&str], input: &[u8]) -> CommandOutput {
        let mut command = self.client(Path::new("rclone"), args);
        command.args(["--retries=1", "--s3-provider=Minio", "--s3-no-check-bucket"]);
        command.args(["--s3-env-auth", &format!("--s3-endpoint=http://{}", self.address)]);
        run_to_exit(command.envs(self.env(user)), input)
    }

    fn client(&self, program: &Path, args: &[&str]) -> Command {
        let mut command = process::command(program);
        command.args(args).env("HOME", self.dir.path());
        command
    }
}

fn password(user: &str) -> String {
    format!("{user}-secret")
}

/// Returns the directory of `minio` and `mc`, if the other tools are installed too.
fn find_tools() -> Option<PathBuf> {
    if !skip::has_tools(&["rclone", "jq"]) {
        return None;
    }
    let backend_help = process::run(Path::new("rclone"), &["help", "backend", "s3"]);
    if !backend_help.stdout_text().contains("--s3-version-at") {
        skip::record_unless_ci("this rclone has no --s3-version-at");
        return None;
    }

    crate::kube_packages::find_directory("minio")
}
