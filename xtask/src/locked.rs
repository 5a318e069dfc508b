//! Lists the functions that execute locking instructions during a request, and the memory that they lock.
//!
//! Memory that several cores change needs a locking instruction (`lock …`, or `xchg` with memory). So this list
//! contains everything that a request could share with another core. Callgrind counts how often each instruction ran,
//! and a disassembly shows which instructions lock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, bail};

use crate::instructions::{self, EXAMPLE, REQUESTS};
use crate::run;

/// Functions with fewer locking instructions per request than this are ignored: they belong to something that does not
/// happen in every request.
const RARE: f64 = 0.02;

/// Beginnings of function names, and the memory that these functions lock. All of this memory belongs to the one thread
/// that runs the worker. The functions lock because the libraries' types may also be sent to other threads.
const OWNERS: [(&str, &str); 14] = [
    ("bytes::", "reference counts of the request's and the answer's own bytes"),
    ("tokio::runtime::task::", "state and wakers of the connection's task"),
    ("tokio::task::", "the worker's list of tasks"),
    ("alloc::task::raw_waker::", "reference counts of the wakers of the worker's own tasks"),
    ("std::sys::backtrace::", "the runtime's loop, inlined into the start of its thread"),
    ("ringway_net::edge::tasks::", "reference counts of the wakers of the worker's own tasks"),
    ("tokio::util::", "wakers of the worker's own loop"),
    ("tokio::sync::task::", "wakers of the connection's socket"),
    ("tokio::net::", "the readiness of the connection's socket"),
    ("tokio::runtime::", "the worker's runtime: its event queue, the sockets in it, its timers"),
    ("tokio::time::", "the worker's timers"),
    ("std::thread::local::", "the worker's runtime, through a thread-local variable"),
    ("__pthread_", "the thread's own mark that it is in a system call"),
    // The example uses the system's allocator. The shipped binary has an allocator with a heap for each thread.
    ("malloc", "the allocator"),
];
/// More names of the system's allocator.
const ALLOCATOR: [&str; 5] = ["_int_malloc", "_int_free", "free", "realloc", "calloc"];

/// A function that executes locking instructions.
#[derive(Debug, PartialEq)]
pub(crate) struct LockingFunction {
    pub(crate) function: String,
    /// Locking instructions per request.
    pub(crate) count: f64,
    /// The memory that it locks, from [`OWNERS`]; `None` for a function that is not listed.
    pub(crate) owner: Option<&'static str>,
}

/// The functions that lock memory in a request of a case, the most frequent first. Fails if a request failed, or
/// nothing could be read.
pub(crate) fn per_request(program: &Path, case: &str) -> Result<Vec<LockingFunction>> {
    let [few, many] = REQUESTS;
    let profile = |requests| instructions::profile(program, case, requests, &["--dump-instr=yes"], &[]);
    let (first, second) = (InstructionCounts::read(&profile(few)?), InstructionCounts::read(&profile(many)?));
    let objects: BTreeSet<&String> = second.0.keys().map(|(object, _)| object).collect();
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for object in objects.into_iter().filter(|object| Path::new(object.as_str()).exists()) {
        let locking = locking_addresses(&run::capture("objdump", &["-d", "--no-show-raw-insn", object])?);
        if locking.is_empty() && object.ends_with(EXAMPLE) {
            bail!("{object} has no locking instruction: this needs an x86-64 processor");
        }
        for (instruction, (function, count)) in
            second.0.iter().filter(|((of, at), _)| of == object && locking.contains(at))
        {
            let before = first.0.get(instruction).map_or(0, |(_, count)| *count);
            *counts.entry(function).or_default() += count.saturating_sub(before);
        }
    }
    let per_request = |count: u64| count as f64 / (many - few) as f64;
    let mut found: Vec<LockingFunction> = counts
        .into_iter()
        .map(|(function, count)| LockingFunction {
            function: function.to_owned(),
            count: per_request(count),
            owner: owner(function),
        })
        .filter(|locks| locks.count >= RARE)
        .collect();
    found.sort_by(|a, b| b.count.total_cmp(&a.count));
    if !found.iter().any(|locks| locks.function.starts_with("bytes::")) {
        bail!("{case}: found no locking instruction of `bytes`, although every request executes some");
    }
    Ok(found)
}

fn owner(function: &str) -> Option<&'static str> {
    // `<tokio::… as core::future::…>::poll` is a function of `tokio`.
    let name = function.trim_start_matches('<');
    if ALLOCATOR.contains(&name) {
        return Some("the allocator");
    }
    OWNERS.iter().find(|(start, _)| name.starts_with(start)).map(|(_, owner)| *owner)
}

/// How often each instruction ran, by object and address, and in which function.
pub(crate) struct InstructionCounts(BTreeMap<(String, u64), (String, u64)>);

impl InstructionCounts {
    /// Reads a callgrind profile with addresses. Such a profile writes a name once and later refers to it by a number.
    /// An address may be relative to the previous one.
    pub(crate) fn read(profile: &str) -> Self {
        let (mut objects, mut functions) = (BTreeMap::new(), BTreeMap::new());
        let (mut object, mut function) = (String::new(), String::new());
        let mut executed: BTreeMap<(String, u64), (String, u64)> = BTreeMap::new();
        let (mut address, mut is_call) = (0_u64, false);
        for line in profile.lines() {
            if let Some(name) = line.strip_prefix("ob=") {
                object = resolve_name(&mut objects, name);
            } else if let Some(name) = line.strip_prefix("fn=") {
                function = resolve_name(&mut functions, name);
            } else if let Some(name) = line.strip_prefix("cob=") {
                resolve_name(&mut objects, name);
            } else if let Some(name) = line.strip_prefix("cfn=") {
                resolve_name(&mut functions, name);
            } else if line.starts_with("calls=") {
                is_call = true;
            } else if line.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '*')) {
                let mut words = line.split(' ');
                address = next_address(address, words.next().unwrap_or_default());
                // This line has the cost of a whole call, which is not the instruction's own.
                if std::mem::take(&mut is_call) {
                    continue;
                }
                let count: u64 = words.nth(1).and_then(|word| word.parse().ok()).unwrap_or(0);
                let entry =
                    executed.entry((object.clone(), address)).or_insert_with(|| (function.clone(), 0));
                entry.1 += count;
            }
        }
        Self(executed)
    }

    /// The object and the address of each instruction that ran this often.
    pub(crate) fn executed_at_least(&self, times: u64) -> impl Iterator<Item = &(String, u64)> {
        self.0.iter().filter(move |(_, (_, count))| *count >= times).map(|(instruction, _)| instruction)
    }
}

/// `(7) name` defines the number 7, and `(7)` refers to it.
fn resolve_name(names: &mut BTreeMap<String, String>, text: &str) -> String {
    let Some((number, name)) = text.split_once(')') else { return text.to_owned() };
    if !name.is_empty() {
        names.insert(number.to_owned(), name.trim_start().to_owned());
    }
    names.get(number).cloned().unwrap_or_default()
}

fn next_address(address: u64, word: &str) -> u64 {
    let number = |text: &str| match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).unwrap_or(0),
        None => text.parse().unwrap_or(0),
    };
    match word.split_at_checked(1) {
        Some(("*", _)) | None => address,
        Some(("+", by)) => address.wrapping_add(number(by)),
        Some(("-", by)) => address.wrapping_sub(number(by)),
        Some(_) => number(word),
    }
}

/// The addresses of the instructions that lock, in a disassembly.
fn locking_addresses(disassembly: &str) -> BTreeSet<u64> {
    let address = |line: &str| -> Option<u64> {
        let (address, instruction) = line.split_once(":\t")?;
        // `xchg` with memory locks even without a `lock` prefix.
        let locks = instruction.starts_with("lock ")
            || (instruction.starts_with("xchg") && instruction.contains('('));
        if locks { u64::from_str_radix(address.trim_start(), 16).ok() } else { None }
    };
    disassembly.lines().filter_map(address).collect()
}

/// The list as a table, and the functions that [`OWNERS`] does not list.
pub(crate) fn show(found: &[LockingFunction]) -> (String, Vec<&str>) {
    let mut by_owner: BTreeMap<&str, f64> = BTreeMap::new();
    for function in found {
        *by_owner.entry(function.owner.unwrap_or("NOT LISTED")).or_default() += function.count;
    }
    let mut rows: Vec<(&str, f64)> = by_owner.into_iter().collect();
    rows.sort_by(|a, b| b.1.total_cmp(&a.1));
    let mut text: String = rows.iter().map(|(owner, count)| format!("{count:>8.2}  {owner}\n")).collect();
    text.push_str("of these, by function:\n");
    text.extend(found.iter().map(|locks| format!("{:>8.2}  {}\n", locks.count, locks.function)));
    let unowned = found.iter().filter(|locks| locks.owner.is_none()).map(|locks| locks.function.as_str());
    (text, unowned.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILE: &str = "\
positions: instr line
events: Ir
ob=(1) /bin/x
fl=(1) a.rs
fn=(1) bytes::clone
0x100 10 5
+4 10 7
cob=(2) /lib/c
cfn=(2) free
calls=3 0x40
* 11 900
-4 12 1
ob=(2)
fn=(2)
0x40 0 3
* 0 1
totals: 17
";

    #[test]
    fn a_profile_says_how_often_each_instruction_ran() {
        let InstructionCounts(executed) = InstructionCounts::read(PROFILE);
        let at = |object: &str, address| executed[&(object.to_owned(), address)].clone();
        assert_eq!(at("/bin/x", 0x100), ("bytes::clone".to_owned(), 6));
        assert_eq!(at("/bin/x", 0x104), ("bytes::clone".to_owned(), 7));
        assert_eq!(at("/lib/c", 0x40), ("free".to_owned(), 4));
        assert_eq!(executed.len(), 3);
    }

    #[test]
    fn locks_are_found_in_a_disassembly() {
        let text = "0000000000000100 <f>:\n     100:\tlock incq 0x10(%rax)\n     104:\txchg   %eax,(%rdi)\n     106:\txchg   %ax,%ax\n     108:\tmov    (%rax),%rbx\n";
        assert_eq!(locking_addresses(text), BTreeSet::from([0x100, 0x104]));
    }

    #[test]
    fn functions_without_an_owner_are_listed() {
        let locks = |function: &str| LockingFunction {
            function: function.to_owned(),
            count: 1.0,
            owner: owner(function),
        };
        let found = [
            locks("bytes::drop"),
            locks("<tokio::net::Tcp as core::future::Future>::poll"),
            locks("arc_swap::load"),
        ];
        let (text, unowned) = show(&found);
        assert_eq!(unowned, ["arc_swap::load"]);
        assert!(text.contains("1.00  NOT LISTED"), "{text}");
    }
}
