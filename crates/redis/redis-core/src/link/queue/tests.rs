use super::*;

const READONLY: &str = "-READONLY You can't write against a read only replica.\r\n";
const ABORTED: &str = "-EXECABORT Transaction discarded because of previous errors.\r\n";
const OK: &str = "+OK\r\n";
const REPLICA: &str = "*2\r\n+role\r\n+replica\r\n";
const PRIMARY: &str = "*2\r\n+role\r\n+master\r\n";
const PROOF: &str = "*1\r\n$5\r\nHELLO\r\n";

/// The recipient of a command is its text. All belong to one client.
impl Recipient for &str {
    fn client(&self) -> u64 {
        1
    }

    fn has_left(&self) -> bool {
        false
    }

    fn is_dropped(&self) -> bool {
        false
    }
}

/// Commands with two bytes each: reads, writes, scripts, publications, transactions (`m`) and `WAIT` (`d`).
fn queue(commands: &str, written: usize) -> CommandQueue<&str> {
    let mut queue = CommandQueue::default();
    for command in commands.split(' ') {
        let (effect, dropped_replies) = match &command[..1] {
            "r" => (Effect::Read, 0),
            "s" => (Effect::Script, 0),
            "p" => (Effect::Publish, 0),
            "m" => (Effect::Write, 1),
            "d" => (Effect::Wait, 1),
            _ => (Effect::Write, 0),
        };
        queue.push(command.as_bytes(), Sending { dropped_replies, ..Sending::of(effect) }, Some(command));
    }
    queue.mark_written(written);
    queue
}

fn unwritten(queue: &CommandQueue<&str>) -> String {
    String::from_utf8_lossy(queue.unwritten()).into_owned()
}

/// Writes all that may be written before each reply. Returns the commands whose replies are delivered.
fn answer(queue: &mut CommandQueue<&str>, replies: &[&str]) -> String {
    let mut delivered = Vec::new();
    for reply in replies {
        if queue.is_closing() {
            queue.mark_written(queue.unwritten().len());
        }
        delivered.extend(queue.answer(Reply(reply.as_bytes()), true).unwrap());
        delivered.extend(queue.released.drain(..).map(|(command, _)| command));
    }
    delivered.join(" ")
}

/// The lost commands, and the bytes for the next connection.
fn restart(queue: &mut CommandQueue<&str>) -> [String; 2] {
    let lost: Vec<_> = queue.restart().into_iter().map(|(recipient, _)| recipient).collect();
    [lost.join(" "), unwritten(queue)]
}

#[test]
fn broken_connection_repeats_only_reads_after_the_last_sent_write() {
    let mut queue = queue("r1 w2 r3 w4", 6);
    assert_eq!(restart(&mut queue), ["r1 w2", "r3w4"]);
    queue.mark_written(2);
    assert_eq!(restart(&mut queue), ["r3", "w4"], "a read is repeated once");
    queue.mark_written(1);
    assert_eq!(restart(&mut queue), ["w4", ""]);
}

#[test]
fn inserted_command_follows_a_partly_sent_one_and_precedes_all_unsent_ones() {
    let mut queue = queue("r1 w2 w3", 2);
    assert!(!queue.has_sent_write());
    queue.mark_written(1);
    assert!(queue.has_sent_write() && queue.has_unsent_command());
    queue.close_after_queued();
    queue.insert_before_unsent(b"kill");
    assert_eq!(unwritten(&queue), "2killw3");
    assert_eq!(answer(&mut queue, &[OK; 4]), "r1 w2 w3");
    assert!(queue.is_closed());
}

#[test]
fn connection_whose_kill_a_busy_server_has_refused_carries_no_further_command() {
    let mut queue = queue("w1 w2", 0);
    queue.insert_before_unsent(b"kill");
    queue.mark_written(6);
    assert_eq!(answer(&mut queue, &["-BUSY Redis is busy running a script.\r\n"; 2]), "w1");
    assert!(queue.is_closed());
    assert_eq!(restart(&mut queue), ["", "w2"]);
}

#[test]
fn long_replies_behind_a_refusal_are_not_all_kept() {
    let (mut queue, long) = (queue("w1 r2 r3 r4", 8), format!("+{}\r\n", "x".repeat(3 << 20)));
    assert_eq!(answer(&mut queue, &[READONLY, &long, &long, &long]), "");
    assert!(queue.doubted.iter().map(|one| one.reply.len()).sum::<usize>() < SENT_BYTES_MAX);
    assert_eq!(answer(&mut queue, &[REPLICA]), "");
    assert_eq!(restart(&mut queue), ["", "w1r2r3r4"]);
}

#[test]
fn refused_write_and_all_behind_it_but_publications_go_to_the_next_primary_in_order() {
    let mut queue = queue("w1 w2 r3 p4 s5 w6 w7", 11);
    assert_eq!(answer(&mut queue, &[OK, READONLY]), "w1");
    assert_eq!(
        unwritten(&queue),
        format!("6{PROOF}"),
        "only the command that has begun is written to its end"
    );
    assert_eq!(answer(&mut queue, &[OK, OK, OK, READONLY]), "");
    assert!(!queue.is_closed());
    assert_eq!(answer(&mut queue, &[REPLICA]), "p4");
    assert!(queue.is_closed());
    assert_eq!(restart(&mut queue), ["", "w2r3s5w6w7"]);
}

#[test]
fn read_from_the_end_of_a_stream_is_not_repeated_at_the_next_primary() {
    for (reads_from_end, delivered) in [(true, "x1"), (false, "")] {
        let mut queue = CommandQueue::default();
        queue.push(b"x1", Sending { reads_from_end, ..Sending::of(Effect::Other) }, Some("x1"));
        queue.mark_written(2);
        let unblocked = "-UNBLOCKED force unblock from blocking operation, instance state changed\r\n";
        assert_eq!(answer(&mut queue, &[unblocked]), delivered);
    }
}

#[test]
fn refusal_is_delivered_if_the_server_is_a_primary_or_has_executed_a_later_write() {
    assert_eq!(answer(&mut queue("s1 r2", 4), &[READONLY, OK, PRIMARY]), "s1 r2");
    assert_eq!(answer(&mut queue("s1 w2", 4), &[READONLY, OK, REPLICA]), "s1 w2");
}

#[test]
fn script_whose_refusal_has_no_proof_is_not_repeated() {
    for (commands, expected) in [("w1 r2", ["", "w1r2"]), ("s1 r2", ["s1", "r2"]), ("w1 s2", ["w1 s2", ""])] {
        let mut queue = queue(commands, 4);
        answer(&mut queue, &[READONLY, OK]);
        assert_eq!(restart(&mut queue), expected, "{commands}");
    }
}

#[test]
fn finishing_connection_carries_the_queued_commands_and_no_later_one() {
    let mut queue = queue("w1 w2", 2);
    queue.close_after_queued();
    queue.push(b"w3", Sending::of(Effect::Write), Some("w3"));
    assert_eq!(unwritten(&queue), "w2");
    assert_eq!(answer(&mut queue, &[OK, OK]), "w1 w2");
    assert!(queue.is_closed());
    assert_eq!(restart(&mut queue), ["", "w3"]);
}

#[test]
fn transaction_is_repeated_only_if_a_replica_has_aborted_it() {
    let mut queue = queue("m1 m2", 4);
    assert_eq!(answer(&mut queue, &["-OOM\r\n", ABORTED, READONLY, ABORTED, REPLICA]), "m1");
    assert_eq!(restart(&mut queue), ["", "m2"]);
}

#[test]
fn wait_gets_the_error_of_the_write_that_precedes_it() {
    let mut queue = queue("d1", 2);
    for reply in ["-NOPERM\r\n", ":1\r\n"] {
        assert_eq!(queue.answer(Reply(reply.as_bytes()), true).unwrap(), None);
    }
    assert_eq!(queue.released, [("d1", b"-NOPERM\r\n".to_vec())]);
}

#[test]
fn transaction_whose_multi_is_forbidden_is_not_reported_as_aborted() {
    let mut queue = queue("m1", 2);
    for reply in ["-NOPERM\r\n", ABORTED] {
        assert_eq!(queue.answer(Reply(reply.as_bytes()), true).unwrap(), None);
    }
    assert_eq!(queue.released, [("m1", write::error(WITHOUT_TRANSACTION))]);
}

#[test]
fn refusal_reaches_the_client_after_three_repeats_or_with_a_watch() {
    assert_eq!(queue("w1", 2).answer(Reply(READONLY.as_bytes()), false).unwrap(), Some("w1"));
    let mut queue = queue("w1", 2);
    for _ in 0..REPEATS_MAX {
        assert_eq!(answer(&mut queue, &[READONLY, REPLICA]), "");
        queue.restart();
        queue.mark_written(2);
    }
    assert_eq!(answer(&mut queue, &[READONLY, REPLICA]), "w1");
}

#[test]
fn unsent_commands_are_removed_while_the_connection_is_open() {
    let mut queue = queue("w1 w2 r3 w4 r5", 3);
    queue.close_after_queued();
    queue.push(b"w6", Sending::of(Effect::Write), Some("w6"));
    let mut removed = Vec::new();
    queue.remove_unsent(|_, command| command.starts_with(b"w"), |recipient, _, _| removed.push(recipient));
    assert_eq!(removed, ["w4", "w6"]);
    assert_eq!(unwritten(&queue), "2r3r5");
    assert_eq!(answer(&mut queue, &[OK; 4]), "w1 w2 r3 r5");
    assert!(queue.is_closed());
}

#[test]
fn sent_bytes_are_bounded_except_for_the_first_command() {
    let (mut queue, long) = (CommandQueue::default(), vec![0; SENT_BYTES_MAX + 1]);
    (0..2).for_each(|_| queue.push(&long, Sending::of(Effect::Write), Some("w")));
    assert_eq!(queue.unwritten().len(), long.len());
}

#[test]
fn reply_to_no_command_or_to_half_of_one_is_unexpected() {
    assert!(CommandQueue::<&str>::default().answer(Reply(OK.as_bytes()), true).is_err());
    assert!(queue("w1", 1).answer(Reply(OK.as_bytes()), true).is_err());
}

#[test]
fn replies_in_a_row_have_the_effect_of_single_replies() {
    const KINDS: [&str; 5] = ["r", "w", "s", "m", "d"];
    for number in 0..KINDS.len().pow(3) {
        let commands = [0, 1, 2].map(|at| format!("{}{at}", KINDS[number / 5_usize.pow(at) % 5])).join(" ");
        for (written, replies) in (0..=6).flat_map(|written| (0..=4).map(move |replies| (written, replies))) {
            for is_closing in [false, true] {
                let [mut in_a_row, mut single] = [(); 2].map(|()| queue(&commands, written));
                if is_closing {
                    in_a_row.close_after_sent();
                    single.close_after_sent();
                }
                let mut count = 0;
                in_a_row.answer_while(|command| {
                    count < replies && {
                        count += 1;
                        assert_eq!(single.answer(Reply(OK.as_bytes()), true).unwrap(), Some(*command));
                        true
                    }
                });
                let usual = commands.split(' ').take_while(|it| !is_closing && it.starts_with(['r', 'w']));
                assert_eq!(count, usual.count().min(replies).min(written / 2), "{commands}");
                let [in_a_row, single] =
                    [in_a_row, single].map(|it| (it.bytes, it.written, it.write_end, it.waiters.len()));
                assert_eq!(in_a_row, single, "{commands}");
            }
        }
    }
}
