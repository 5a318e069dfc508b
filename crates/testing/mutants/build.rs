//! Copies the sources that have mutants to the build folder, and makes the edits of every mutant in the copies.

use std::path::Path;
use std::{env, fs, io};

#[path = "src/table.rs"]
#[expect(unreachable_pub, reason = "the crate exports these items")]
mod table;

#[path = "src/redis_table.rs"]
#[expect(unreachable_pub, reason = "the crate exports these items")]
mod redis_table;

#[path = "src/store_table.rs"]
#[expect(unreachable_pub, reason = "the crate exports these items")]
mod store_table;

use redis_table::RedisMutant;
use store_table::StoreMutant;
use table::{Edit, INVARIANTS, Mutant};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = env::var("OUT_DIR")?;
    let (ownership, redis) = (Path::new(&out).join("ownership"), Path::new(&out).join("redis-core"));
    copy_module("originals/ownership/lib.rs", &ownership, "crate::")?;
    copy_module("originals/row_move/mod.rs", &ownership.join("row_move"), "ringway_table::")?;
    copy_module("originals/redis-core/lib.rs", &redis, "crate::redis::")?;
    for mutant in Mutant::ALL {
        let name = format!("{mutant:?}");
        for edit in mutant.edits() {
            make(edit, &ownership, &name, &format!("crate::Mutant::{name}.is_on()"))?;
        }
    }
    for edit in INVARIANTS {
        make(edit, &ownership, "INVARIANTS", "crate::Mutant::is_any_on()")?;
    }
    for mutant in RedisMutant::ALL {
        let name = format!("{mutant:?}");
        for edit in mutant.edits() {
            make(edit, &redis, &name, &format!("crate::RedisMutant::{name}.is_on()"))?;
        }
    }
    let stores = Path::new(&out).join("store-moves");
    copy_module("originals/store-moves/lib.rs", &stores, "crate::store_moves::")?;
    for mutant in StoreMutant::ALL {
        let name = format!("{mutant:?}");
        for edit in mutant.edits() {
            make(edit, &stores, &name, &format!("crate::StoreMutant::{name}.is_on()"))?;
        }
    }
    Ok(())
}

/// Copies the folder of a module's top file to `copy`. `root` replaces `crate::` in the copy.
///
/// `top_file` is relative to this package. So cargo looks at the sources of the right checkout, even if several
/// checkouts share one target folder. `originals/` has symbolic links, which `cargo package` replaces by the files.
fn copy_module(top_file: &str, copy: &Path, root: &str) -> io::Result<()> {
    let (sources, top_name) = top_file.rsplit_once('/').expect("the file is in a folder");
    println!("cargo::rerun-if-changed={sources}");
    if copy.exists() {
        fs::remove_dir_all(copy)?;
    }
    copy_folder(Path::new(sources), copy, root)?;
    // `include!` accepts no documentation of the module.
    let top = copy.join(top_name);
    fs::write(&top, fs::read_to_string(&top)?.replace("//!", "//"))
}

fn copy_folder(from: &Path, to: &Path, root: &str) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target, root)?;
        } else {
            fs::write(target, fs::read_to_string(entry.path())?.replace("crate::", root))?;
        }
    }
    Ok(())
}

/// Replaces the text of an edit. If the text does not occur exactly once, cargo reports an error and stops the build.
fn make(edit: &Edit, copy: &Path, name: &str, on: &str) -> io::Result<()> {
    let path = copy.join(edit.file);
    let source = fs::read_to_string(&path).unwrap_or_default();
    let count = source.matches(edit.text).count();
    if count != 1 {
        println!(
            "cargo::error={name}: {:?} occurs {count} times in {}, and must occur once. \
             If the protocol has changed there, change this mutant in crates/testing/mutants/src, too.",
            edit.text, edit.file
        );
        return Ok(());
    }
    // The compiler quotes the line of an error. The comment leads from there to the table.
    let origin = format!(" /* {name} in crates/testing/mutants/src */");
    let instead = edit.instead.replace("{on}", on).replace('\n', &format!("{origin}\n"));
    fs::write(path, source.replace(edit.text, &(instead + &origin)))
}
