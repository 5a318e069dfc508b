//! Writes the files of a release, which docs/reference/release-files.md describes: `cargo xtask release`. Tries them:
//! `cargo xtask long release`.
//!
//! The archive, the Debian package and the [`image`] contain the same static program. [`inventory`] lists what other
//! projects have contributed to it.

mod image;
mod inventory;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::package::{self, compress, write};
use crate::processes::new_dir;
use crate::run::{self, target_dir};
use crate::shipped;
use crate::tools::{self, GIT_TRUSTS_CHECKOUT, Program};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The folder in `target` with the finished files.
const OUTPUT: &str = "artifacts";
/// The folder in `target` with the program and the unpacked files.
const STAGING: &str = "static";
/// The image of a release without a repository, as the chart's source names it.
const LOCAL_IMAGE: &str = "localhost/ringway";

const BUILD_TOOLS: [Program; 4] = [
    tools::GIT,
    tools::C_COMPILER,
    ("dpkg-shlibdeps", &["--version"], &["dpkg-dev"]),
    ("test", &["-d", image::AUTHORITIES], &["ca-certificates"]),
];
const TEST_TOOLS: [Program; 6] = [
    tools::NETWORK[0],
    ("buildah", &["--version"], &["buildah"]),
    ("curl", &["--version"], &["curl"]),
    ("openssl", &["version"], &["openssl"]),
    ("/usr/sbin/dnsmasq", &["--version"], &["dnsmasq-base"]),
    (tools::SYSTEM_PYTHON, &["-c", "import yaml"], &["python3-yaml"]),
];

/// `cargo xtask release [--repository OWNER/NAME]`.
///
/// *Cost*: that of [`shipped::run`], and cargo-deb once.
pub(crate) fn run(args: &[&str]) -> Result<()> {
    let repository = read_repository(args)?;
    tools::install_missing(&BUILD_TOOLS)?;
    let release = Release::prepare(repository)?;
    release.pack(&shipped::build_static()?)
}

/// `cargo xtask long release`.
pub(crate) fn test() -> Result<()> {
    let files = target_dir().join(OUTPUT);
    ensure!(files.join("SHA256SUMS").exists(), "there is no release to try; run `cargo xtask release` first");
    tools::install_missing(&TEST_TOOLS)?;
    let helm = match run::capture("sh", &["-c", "command -v helm"]) {
        Ok(path) => PathBuf::from(path.trim_end()),
        Err(_) => tools::conda_program(tools::HELM, "helm")?,
    };
    tools::privileged(&["packaging/release/test.sh", &files.to_string_lossy(), &helm.to_string_lossy()])
}

fn read_repository(args: &[&str]) -> Result<Option<String>> {
    let is_name =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match args {
        [] => Ok(None),
        ["--repository", path] if path.split('/').map(is_name).eq([true, true]) => {
            Ok(Some((*path).to_owned()))
        }
        _ => bail!("release takes only --repository OWNER/NAME, the name of a repository at GitHub"),
    }
}

struct Release {
    /// `OWNER/NAME` at GitHub.
    repository: Option<String>,
    /// As Debian and OCI name it.
    architecture: &'static str,
    commit: String,
    /// In the form of RFC 3339.
    commit_time: String,
    licences: String,
    staging: PathBuf,
    output: PathBuf,
}

impl Release {
    /// Collects what needs no program, so that an unfit machine fails before the long build.
    fn prepare(repository: Option<String>) -> Result<Self> {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => bail!("releases are built on x86-64 and 64-bit Arm, not on {other}"),
        };
        let head = |format| {
            run::capture("git", &["-c", GIT_TRUSTS_CHECKOUT, "log", "-1", "--no-show-signature", format])
        };
        Ok(Self {
            repository,
            architecture,
            commit: head("--pretty=format:%H")?,
            commit_time: head("--pretty=format:%cI")?,
            licences: inventory::licences()?,
            staging: new_dir(STAGING)?,
            output: new_dir(OUTPUT)?,
        })
    }

    fn pack(&self, built: &Path) -> Result<()> {
        // The names of functions stay, for backtraces and profilers.
        run::check(
            "strip",
            &["--strip-debug", "-o", &self.program().to_string_lossy(), &built.to_string_lossy()],
        )?;
        write(&self.file("licences.txt"), &self.licences)?;
        write(&self.file("cdx.json"), &inventory::cyclonedx(&self.commit_time)?)?;
        copy(package::build(STAGING, &self.licences, &[])?, &self.output)?;
        self.write_archive()?;
        image::write_archive(self)?;
        self.write_chart()?;
        self.write_checksums()
    }

    fn write_archive(&self) -> Result<()> {
        let (dir, archive) = (self.staging.join(self.name()), self.file("tar"));
        self.copy_inventory(&dir)?;
        copy(self.program(), &dir)?;
        for source in ["CHANGELOG.md", "packaging/config", "packaging/logrotate", "packaging/systemd"] {
            copy(source, &dir)?;
        }
        self.append(&archive, &self.staging, &[&self.name()])?;
        compress(&archive)
    }

    /// Does the work of `helm package`, and makes this release's image the default.
    fn write_chart(&self) -> Result<()> {
        let dir = self.staging.join("chart");
        copy("packaging/helm/ringway", &dir)?;
        let (values, archive) = (dir.join("ringway/values.yaml"), dir.join("chart.tar"));
        write(&values, &fs::read_to_string(&values)?.replace(LOCAL_IMAGE, &self.image()))?;
        self.append(&archive, &dir, &["ringway"])?;
        compress(&archive)?;
        Ok(fs::rename(dir.join("chart.tar.gz"), self.output.join(format!("ringway-{VERSION}.tgz")))?)
    }

    fn write_checksums(&self) -> Result<()> {
        let mut lines = Vec::new();
        for file in sorted_files(&self.output)? {
            lines.push(format!("{}  {}\n", sha256(&file)?, file.strip_prefix(&self.output)?.display()));
            println!("{:>10} bytes  {}", file.metadata()?.len(), file.display());
        }
        write(&self.output.join("SHA256SUMS"), &lines.concat())
    }

    fn copy_inventory(&self, dir: &Path) -> Result<()> {
        ["licences.txt", "cdx.json"].iter().try_for_each(|ending| copy(self.file(ending), dir))
    }

    /// Adds files of `dir` to a tar archive. `args` are further options, and the files' names. The result does not depend
    /// on the builder's user, umask or clock.
    fn append(&self, archive: &Path, dir: &Path, args: &[&str]) -> Result<()> {
        let mut tar = run::command("tar", &["--append", "--sort=name", "--mtime", &self.commit_time]);
        tar.args(["--numeric-owner", "--owner=0", "--group=0", "--mode=u=rwX,go=rX,a-s"]);
        tar.arg("--file").arg(archive).args(args).current_dir(dir);
        run::check_command(tar)
    }

    fn name(&self) -> String {
        format!("ringway-{VERSION}-linux-{}", self.architecture)
    }

    fn file(&self, ending: &str) -> PathBuf {
        self.output.join(format!("{}.{ending}", self.name()))
    }

    fn program(&self) -> PathBuf {
        self.staging.join("ringway")
    }

    /// The image's name without a tag. Registries accept no capitals.
    fn image(&self) -> String {
        self.repository
            .as_ref()
            .map_or(LOCAL_IMAGE.to_owned(), |path| format!("ghcr.io/{}", path.to_lowercase()))
    }
}

/// Copies a file or a folder into `dir`. Links become files.
fn copy(source: impl AsRef<Path>, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    run::capture("cp", &["-RL", &source.as_ref().to_string_lossy(), &dir.to_string_lossy()]).map(drop)
}

fn sorted_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}

fn sha256(file: &Path) -> Result<String> {
    let line = run::capture("sha256sum", &["--zero", &file.to_string_lossy()])?;
    Ok(line.chars().take_while(char::is_ascii_hexdigit).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_must_be_an_owner_and_a_name() {
        assert_eq!(
            read_repository(&["--repository", "My-Org/ring.way"]).unwrap().unwrap(),
            "My-Org/ring.way"
        );
        for wrong in ["", "ringway", "a/", "ghcr.io/a/b", "https://github.com/a/b", "a/b\"", "a/b "] {
            assert!(read_repository(&["--repository", wrong]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn chart_has_the_version_of_the_program() {
        let chart = fs::read_to_string(run::root().join("packaging/helm/ringway/Chart.yaml")).unwrap();
        let expected = format!("\nversion: {VERSION}\nappVersion: \"{VERSION}\"\n");
        assert!(chart.contains(&expected), "write this into Chart.yaml:{expected}");
    }
}
