//! The commands of the scenario scripts.
//!
//! ```text
//! open ordered: streams a b, tablets r0 r1[, without-gate][, read-directly]
//!     [, started][, window 2][, held 4][, parts-within 2][, independent-gids]
//!     [, gids-reused-in-order]
//! a: RECORD; RECORD; ...      one report of stream a; the records get the positions 1, 2, 3, ...
//! a#1: ...                    the same from the puller with epoch 1
//! a again | a gap             a repeated report | a report that leaves a gap
//! slot a 0 [of t@7 u]         a slot exists, and its tables' copies start (t@7: relation 7)
//! look a at 9: t@7 u          the published tables, read before the server had flushed 9
//!                             (t@7/half: half of it)
//! begin a: t u                copies start
//! copied a t 5 rows as of 9   a copy is durable, from a snapshot at 9
//! speaks a t@7 [by name]      the stream is about to send a table whose key is `id`, or `name`
//! recopy [a] [table t]        an operator requests new copies
//! restart with a c            a restart with other streams configured
//! fence a=5 b=6 [prepared b:T] [before a=4 b=5] | gone b T at 9
//! round a=5 b=6 | round failed | round nothing asked after p4 a=5 b=6
//! applied r0 | applied all    the tablet has durably applied everything that was sent to it
//! has r0 5                    it reports that up to entry 5, without a tick that would log it
//! refuses r0 4 CAUSE          it rejects the decisions of entry 4
//! wanted a                    whether the puller of a must stop, pause or continue
//! ack a                       everything up to the checkpoint is acknowledged to the source
//! hold | release [N]          entries are not synced | N of them are synced, or all
//! no-poll | poll              entries are not polled from the coordinator | they are
//! crash | unknown-append did | unknown-append did-not | snapshot
//! subscribe a 5 since 100     with a common clock: a starts after 5, and is complete after 100
//! adopt a: a1 a2              its service reports child streams
//! tables a: t u               its tables at the time of the copy
//! skip T                      an operator skips T
//! accept M                    an operator gives up the missing parts of M
//! problems                    the transactions that have waited long for their other parts
//! promote a b                 a promotion has read these streams to their ends
//! dispute                     the dispute of the last refused report is appended to the log
//! reopen a | join c | stopped a CAUSE | tick 100ms | clock 500 | read | read t at 500 | explain T
//! ```
//!
//! Records with a common clock: `created T`, `pending T`, `wrote T 2 r0,r1` (`fills T 2 r0`: with
//! unchanged columns), `applying T [of 2]`, `commit T at 100 [of a:2,b:1]`, `aborted T`, `safe 99`,
//! `not-running T U`, `not-running many` (fills an entry), `split a1 a2`.
//!
//! PostgreSQL's records: `prepare T 2 r0 [@50]`, `commit-prepared T at 120`, `rollback-prepared T`,
//! `commit-one T 2 r0 at 130` (`commit-part`: that ordinary COMMIT is a branch of a two-phase
//! transaction), `late T 2 r0 @50 at 140` (a PREPARE from before the slot, sent with its commit).
//! Writes may end with `after T,U` (the branches of this stream that wrote one of the keys
//! earlier). `marked M 1/2 T 2 r0 at 130` is a `commit-one` that is part 1 of 2 of M.
//! `commit-guessed T at 120` is a `commit-prepared` whose gid may not be unique.
//! `span a:7 3 r0 at 130` is three ordinary transactions, with the xids 7 to 9 and one write each.
//!
//! Both kinds: `to 50` advances to position 50, `head 50` is a keepalive, and `acknowledge 9` sets
//! the position that was acknowledged to the source. `prepared T 1 r0 @50` is the PREPARE of a
//! branch that was opened by `wrote`.

use super::world::{Stream, World};
use std::time::Duration;
use untorn_core::coordinator::{
    Applied, ApplyingFact, CommitOrder, Fact, Fence, InvolvedStream, Involvement, NewTablets,
    Notice, PublishedColumn, PublishedTable, RelationInfo, Report, Scope, Settings, Subscription,
};
use untorn_core::limits::ENTRY_BYTES;
use untorn_core::record::{
    BranchId, Column, Epoch, HybridTime, LogPosition, Marker, OpId, OrdinaryCommit, SourceTabletId,
    SourceTransactionId,
};

/// Runs one line of a script, and returns its trace.
pub fn run(world: &mut World, line: &str) -> Result<Vec<String>, String> {
    let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
    match word.strip_suffix(':') {
        Some(stream) => report(world, stream, rest)?,
        None => command(world, word, rest)?,
    }
    if world.polls {
        world.drain()?;
    } else {
        world.outputs()?;
    }
    while let Some((error, message)) = world.machine().poll_marker_error() {
        world.lines.push(format!("{error}: {message}"));
    }
    Ok(std::mem::take(&mut world.lines))
}

/// Runs any command other than a stream's report. `word` is the line's first word.
fn command(world: &mut World, word: &str, rest: &str) -> Result<(), String> {
    let now = world.now;
    match word {
        "open" => open(world, rest)?,
        "slot" => {
            let (name, start) = rest.split_once(' ').ok_or("slot STREAM POSITION")?;
            let (start, tables) = start.split_once(" of ").unwrap_or((start, ""));
            slot(world, name, number(start)?, &published(tables)?)?;
        }
        "subscribe" | "adopt" | "tables" => notice(world, word, rest)?,
        "dispute" => {
            let (cause, dispute) = world.disputed.take().ok_or("no report was rejected")?;
            world.machine().handle_disputed(now, &cause, dispute);
        }
        "skip" => {
            let skipped = world.machine().handle_skip(now, rest).value;
            world.lines.push(skipped.map_or("nothing is given up".into(), |skip| {
                format!("left out: {}", skip.omitted.join("; "))
            }));
        }
        "accept" => {
            if !world.machine().handle_accept_partial(now, rest).value {
                world.lines.push("nothing is accepted".into());
            }
        }
        "problems" => {
            let problems = world.machine().stalled(now);
            world.lines.extend(problems.iter().map(ToString::to_string));
        }
        "promote" => {
            let passed: Vec<_> = rest.split_whitespace().map(str::to_owned).collect();
            let committed = world.machine().undiscovered();
            world.machine().handle_last_round(now, committed, &passed);
        }
        "look" => {
            let (name, rest) = rest.split_once(" at ").ok_or("look STREAM at POSITION: TABLES")?;
            let (flushed, tables) =
                rest.split_once(':').ok_or("look STREAM at POSITION: TABLES")?;
            let Stream { number, puller, .. } = world.stream(name)?.clone();
            let flushed = position(flushed)?;
            let tables = published(tables)?;
            match world.machine().handle_published(now, number, puller, flushed, &tables) {
                Ok(promise) => {
                    world.lines.push(format!("may be copied now: {}", promise.value.join(" ")))
                }
                Err(e) => world.refused(&e),
            }
        }
        "begin" => {
            let (name, tables) = rest.split_once(':').ok_or("begin STREAM: TABLES")?;
            let Stream { number, puller, .. } = world.stream(name)?.clone();
            let tables: Vec<_> = tables.split_whitespace().map(str::to_owned).collect();
            match world.machine().handle_copy_started(now, number, puller, &tables) {
                Ok(base_promise) => world.stream(name)?.base = base_promise.value,
                Err(e) => world.refused(&e),
            }
        }
        "copied" => {
            let words: Vec<&str> = rest.split(' ').collect();
            let [name, table, rows, "rows", "as", "of", snapshot] = words[..] else {
                return Err("copied STREAM TABLE 5 rows as of POSITION".into());
            };
            let Stream { number: stream, puller, base, .. } = world.stream(name)?.clone();
            let done = (base, position(snapshot)?, number(rows)?);
            world
                .machine()
                .handle_copied(now, stream, puller, table, done)
                .map_err(|e| e.to_string())?;
        }
        "speaks" => {
            let (name, rest) = rest.split_once(' ').ok_or("speaks STREAM TABLE@RELATION")?;
            let (table, key) = match rest.strip_suffix(" without a key") {
                Some(table) => (table, None),
                None => rest
                    .split_once(" by ")
                    .map_or((rest, Some("id")), |(table, key)| (table, Some(key))),
            };
            let PublishedTable { name: table, relation, columns, .. } =
                published(table)?.pop().ok_or("speaks STREAM TABLE@RELATION")?;
            let stream = world.stream(name)?.number;
            let column = |name: &str| Column {
                name: name.to_owned(),
                type_name: "int8".into(),
                key: key.is_some(),
            };
            let (key_columns, content) = match key {
                Some(key) => (vec![column(key)], Vec::new()),
                None => (columns.iter().map(|known| column(&known.name)).collect(), columns),
            };
            world.machine().handle_table(
                now,
                &table,
                key_columns,
                Some((stream, RelationInfo::new(relation, content))),
            );
        }
        "recopy" => {
            let words: Vec<&str> = rest.split_whitespace().collect();
            let (stream, table) = match words[..] {
                ["table", table] => (None, Some(table)),
                [stream] => (Some(stream), None),
                [stream, "table", table] => (Some(stream), Some(table)),
                _ => return Err("recopy [STREAM] [table TABLE]".into()),
            };
            if let Err(e) = world.machine().handle_recopy(now, stream, table) {
                world.lines.push(format!("refused: {e}"));
            }
        }
        "restart" => {
            let names = rest.strip_prefix("with ").ok_or("restart with STREAMS")?;
            let names: Vec<_> = names.split_whitespace().map(str::to_owned).collect();
            world.open(&names)?;
        }
        "fence" if rest == "failed" => world.machine().handle_fence(now, None),
        "fence" => {
            let fence = fence(world, rest)?;
            world.machine().handle_fence(now, Some(fence));
        }
        "gone" => {
            let words: Vec<&str> = rest.split(' ').collect();
            let [stream, transaction, "at", at] = words[..] else {
                return Err("gone STREAM T at POSITION".into());
            };
            let stream = world.stream(stream)?.number;
            let at = position(at)?;
            world.machine().handle_fence_resolved(now, stream, vec![source(transaction)], at);
        }
        "round" => round(world, rest)?,
        "applied" => {
            let tablets = match rest {
                "all" => world.tablet_names.clone(),
                one => vec![one.to_owned()],
            };
            for tablet in tablets {
                let tablet = world.tablet(&tablet)?;
                let through = world.machine().delivered_through(tablet);
                world
                    .machine()
                    .handle_applied(tablet, Applied { received: through, applied: through });
            }
            world.machine().handle_tick(now);
        }
        "has" => {
            let (tablet, position) = rest.split_once(' ').ok_or("has TABLET POSITION")?;
            let tablet = world.tablet(tablet)?;
            let through = LogPosition(number(position)?);
            world.machine().handle_applied(tablet, Applied { received: through, applied: through });
        }
        "refuses" => {
            let [tablet, position, cause] = rest.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                return Err("refuses TABLET POSITION CAUSE".into());
            };
            let tablet = world.tablet(tablet)?;
            let position = LogPosition(number(position)?);
            world.machine().handle_refused(tablet, position, None, cause.to_owned().into());
        }
        "handed" => {
            let tablet = world.tablet(rest)?;
            let machine = world.machine();
            let through = machine.delivered_through(tablet);
            let safe = machine.delivered_safe(tablet);
            let safe = safe.map_or_else(
                || "no safe time".into(),
                |safe| format!("safe {}", safe.time.micros()),
            );
            world.lines.push(format!("{rest} was handed the log through p{}, {safe}", through.0));
        }
        "wanted" => {
            let stream = world.stream(rest)?.number;
            let machine = world.machine();
            let pause = machine.must_pause(stream).map(|behind| format!("to pause for {behind}"));
            let instruction =
                machine.must_stop(stream).map(|cause| format!("to stop: {cause}")).or(pause);
            world
                .lines
                .push(format!("{rest} is {}", instruction.unwrap_or_else(|| "to go on".into())));
        }
        "ack" => {
            let stream = world.stream(rest)?;
            stream.acknowledged = stream.checkpoint;
            report(world, rest, "")?;
        }
        "hold" => world.hold = true,
        "no-poll" => world.polls = false,
        "poll" => world.polls = true,
        "release" => match rest {
            "" => {
                world.hold = false;
            }
            count => {
                world.durable(number(count)? as usize);
            }
        },
        "unknown-append" => {
            match rest {
                "did" => world.durable(1),
                "did-not" => false,
                _ => return Err("did, or did-not".into()),
            };
            crash(world)?;
        }
        "crash" => crash(world)?,
        "snapshot" => world.take_snapshot()?,
        "reopen" => {
            if let Err(e) = world.open_stream(rest) {
                world.refused(&e);
            }
        }
        "join" => {
            world.machine().handle_stream_joined(now, rest);
            world.open_stream(rest).map_err(|e| e.to_string())?;
        }
        "stopped" => {
            let (name, cause) = rest.split_once(' ').ok_or("stopped STREAM CAUSE")?;
            let stream = world.stream(name)?.number;
            world.machine().handle_stream_stopped(stream, Some(cause.to_owned().into()));
        }
        "tick" => {
            let millis = number(rest.strip_suffix("ms").ok_or("tick 100ms")?)?;
            world.now = HybridTime::from_micros(now.micros() + millis * 1000);
            let now = world.now;
            world.machine().handle_tick(now);
        }
        "clock" => world.now = micros(rest)?,
        "read" => {
            let line = match rest.split_once(" at ") {
                Some((table, time)) => super::trace::missed(world.machine(), table, micros(time)?),
                None => super::trace::read(world.machine()),
            };
            world.lines.push(line);
        }
        "explain" => {
            let explanations: Vec<_> = world
                .machine()
                .explain(rest)
                .into_iter()
                .map(|e| (e.blocked_count, e.text))
                .collect();
            world.lines.extend(
                explanations
                    .into_iter()
                    .map(|(behind, text)| format!("{text} ({behind} behind it)")),
            );
        }
        name if rest == "again" || rest == "gap" => {
            out_of_order_report(world, name, rest == "again")?
        }
        _ => return Err("no such command".into()),
    }
    Ok(())
}

/// Runs `subscribe`, `adopt` or `tables`, which pass on what a CDC service has announced.
fn notice(world: &mut World, word: &str, rest: &str) -> Result<(), String> {
    let (name, rest) =
        rest.split_once([' ', ':']).ok_or("expected a stream and its service's report")?;
    let Stream { number, puller, .. } = world.stream(name)?.clone();
    let now = world.now;
    let names: Vec<_> = rest.split_whitespace().map(str::to_owned).collect();
    let (notice, opened) = match (word, rest.split_once(" since ")) {
        ("subscribe", Some((start, since))) => {
            let subscription = Subscription {
                start: position(start)?,
                since: micros(since)?,
                identity: name.into(),
            };
            (Notice::Subscribed(Some(subscription), NewTablets::default()), vec![name.to_owned()])
        }
        ("adopt", _) => (
            Notice::Children(name.into(), NewTablets { names: names.clone(), root: name.into() }),
            names,
        ),
        _ => {
            let time =
                world.machine().terms(number).to_copy.ok_or("the stream has nothing to copy")?;
            world.stream(name)?.base = time;
            (Notice::Tables(time, names), Vec::new())
        }
    };
    world.machine().handle_notice(now, (number, puller), notice).map_err(|e| e.to_string())?;
    opened.iter().try_for_each(|name| world.open_stream(name)).map_err(|e| e.to_string())
}

/// Restarts the coordinator with the same streams. Unsynced entries are lost.
fn crash(world: &mut World) -> Result<(), String> {
    let mut names: Vec<(SourceTabletId, String)> =
        world.streams.iter().map(|(name, stream)| (stream.number, name.clone())).collect();
    names.sort();
    let names: Vec<String> = names.into_iter().map(|(_, name)| name).collect();
    world.open(&names)
}

fn open(world: &mut World, rest: &str) -> Result<(), String> {
    let (commit_order, rest) =
        rest.split_once(':').ok_or("open RELEASE: streams ..., tablets ...")?;
    let commit_order = match commit_order {
        "common-clock" => CommitOrder::CommonClock,
        "ordered" => CommitOrder::Ordered,
        "atomic" => CommitOrder::Atomic,
        _ => return Err("common-clock, ordered or atomic".into()),
    };

    let mut settings = Settings { commit_order, ..Settings::default() };
    let mut streams = Vec::new();
    let mut started = false;
    for part in rest.split(',') {
        let words: Vec<&str> = part.split_whitespace().collect();
        match words[..] {
            ["streams", ref names @ ..] => {
                streams = names.iter().map(|name| name.to_string()).collect()
            }
            ["tablets", ref names @ ..] => {
                world.tablet_names = names.iter().map(|name| name.to_string()).collect()
            }
            ["independent-gids"] => settings.gids.are_independent = true,
            ["gids-reused-in-order"] => settings.gids.are_reused_in_order = true,
            ["parts-within", seconds] => {
                settings.parts_within = Some(Duration::from_secs(number(seconds)?))
            }
            ["without-gate"] => settings.gate = false,
            ["read-directly"] => settings.read_directly = true,
            ["window", count] => settings.apply_window = number(count)? as usize,
            ["held", count] => settings.max_transactions = number(count)? as usize,
            ["started"] => started = true,
            _ => return Err(format!("unknown option: {part}")),
        }
    }

    world.settings = settings;
    world.now = HybridTime::from_micros(1000);
    world.open(&streams)?;

    // `started` saves a script the usual beginning: every stream gets a slot without tables, and a
    // start fence at position 0.
    if started {
        for name in &streams {
            slot(world, name, 0, &[])?;
        }
        world.drain()?;
        let positions: Vec<String> = streams.iter().map(|name| format!("{name}=0")).collect();
        let fence = fence(world, &positions.join(" "))?;
        let now = world.now;
        world.machine().handle_fence(now, Some(fence));
    }
    Ok(())
}

/// Parses a list of published tables. `t@7` is table `t` with relation 7, and plain `t` has
/// relation 1. `t@7+c` has a second column, in which existing rows have values. `t@7/half` is only
/// half published. `t@7/shards:5.1.1.2` is distributed: placement 5, reported by group 1, stored by
/// groups 1 and 2.
fn published(tables: &str) -> Result<Vec<PublishedTable>, String> {
    let column = |number, name: &str, filled| PublishedColumn {
        number,
        name: name.into(),
        type_id: 20,
        filled,
    };
    let one = |table: &str| {
        let (table, scope) = table.split_once('/').unwrap_or((table, ""));
        let (table, more) =
            table.split_once('+').map_or((table, None), |(table, more)| (table, Some(more)));
        let (name, relation) = table.split_once('@').unwrap_or((table, "1"));
        let columns = [column(1, "id", false)]
            .into_iter()
            .chain(more.map(|more| column(2, more, true)))
            .collect();
        let name = name.to_owned();
        let relation = number(relation)? as u32;
        let scope = if scope.starts_with("shards:") {
            Scope::from(&*format!("#  /{scope}  ")).into()
        } else {
            Scope::from(scope).into()
        };
        Ok(PublishedTable { name, relation, columns, scope, is_new: false, rows: 0, details: None })
    };
    tables.split_whitespace().map(one).collect()
}

fn slot(
    world: &mut World,
    name: &str,
    start: u64,
    tables: &[PublishedTable],
) -> Result<(), String> {
    let now = world.now;
    let start = OpId::new(start, 0);
    let stream = world.stream(name)?;
    stream.checkpoint = stream.checkpoint.max(start);
    let number = stream.number;
    let puller = stream.puller;
    match world.machine().handle_slot(now, number, puller, start, name, tables) {
        Ok(promise) => world.stream(name)?.base = promise.value,
        Err(e) => world.refused(&e),
    }
    Ok(())
}

/// Parses the arguments of `fence`. Without `before`, the earlier positions equal the later ones.
fn fence(world: &mut World, rest: &str) -> Result<Fence, String> {
    let mut positions = Vec::new();
    let mut before = Vec::new();
    let mut prepared = Vec::new();
    let mut section = "at";
    for word in rest.split_whitespace() {
        if let Some((name, at)) = word.split_once('=') {
            let one = (world.stream(name)?.number, position(at)?);
            if section == "before" { before.push(one) } else { positions.push(one) }
        } else if let Some((name, transaction)) = word.split_once(':') {
            prepared.push((world.stream(name)?.number, source(transaction)));
        } else {
            section = word;
        }
    }
    if before.is_empty() {
        before.clone_from(&positions);
    }
    Ok(Fence { before, prepared, positions })
}

/// Answers the coordinator's request for a discovery round. With `nothing asked after`, it delivers
/// a round that was not requested.
fn round(world: &mut World, rest: &str) -> Result<(), String> {
    let now = world.now;
    if rest == "failed" {
        world.machine().handle_round(now, LogPosition(0), None);
        return Ok(());
    }
    let requested = world.round_begun_after.take();
    let (begun_after, rest) = match rest.strip_prefix("nothing asked after p") {
        Some(rest) => {
            let (after, rest) = rest.split_once(' ').ok_or("after pN a=5")?;
            (LogPosition(number(after)?), rest)
        }
        None => (requested.ok_or("no round was requested")?, rest),
    };
    let mut positions = Vec::new();
    for word in rest.split_whitespace() {
        let (name, at) = word.split_once('=').ok_or("round a=5 b=6")?;
        positions.push((world.stream(name)?.number, position(at)?));
    }
    world.machine().handle_round(now, begun_after, Some(positions));
    Ok(())
}

/// Sends a report that does not follow the checkpoint: either a repeated one, or one after a gap.
fn out_of_order_report(world: &mut World, name: &str, again: bool) -> Result<(), String> {
    let now = world.now;
    let stream = world.stream(name)?.clone();
    let checkpoint = stream.checkpoint.term;
    let (follows, upto) = if again {
        (checkpoint.saturating_sub(1), checkpoint)
    } else {
        (checkpoint + 1, checkpoint + 2)
    };
    let report = Report {
        stream: stream.number,
        puller: stream.puller,
        follows: OpId::new(follows, 0),
        upto: OpId::new(upto, 0),
        acknowledged: stream.acknowledged,
        ..Report::default()
    };
    match world.machine().handle_report(now, report) {
        Ok(promise) => world.promised(name, promise),
        Err(e) => world.refused(&e),
    }
    Ok(())
}

/// Sends a stream's records as one report. `name` may end in `#EPOCH`.
fn report(world: &mut World, name: &str, records: &str) -> Result<(), String> {
    let (name, puller) = match name.split_once('#') {
        Some((name, puller)) => (name, Some(Epoch(number(puller)?))),
        None => (name, None),
    };
    let now = world.now;
    let before = world.stream(name)?.clone();
    // The records advance a copy of the stream, which is kept only if the report is accepted.
    let mut stream = before.clone();
    let mut facts = Vec::new();
    for record in records.split(';').map(str::trim).filter(|record| !record.is_empty()) {
        facts.extend(fact(world, &mut stream, record).map_err(|e| format!("`{record}`: {e}"))?);
    }

    // The tablets that got writes have stored them up to the report's end.
    let mut stored: Vec<_> = facts
        .iter()
        .filter_map(|fact| match fact {
            Fact::Branch { tablets, .. } => {
                Some(tablets.iter().map(|tablet| (*tablet, stream.checkpoint)))
            }
            _ => None,
        })
        .flatten()
        .collect();
    stored.sort_unstable();
    stored.dedup();

    let report = Report {
        stream: stream.number,
        puller: puller.unwrap_or(stream.puller),
        follows: before.checkpoint,
        upto: stream.checkpoint,
        head: OpId::new(stream.head, 0),
        acknowledged: stream.acknowledged,
        stored,
        facts,
    };
    match world.machine().handle_report(now, report) {
        Ok(promise) => {
            *world.stream(name)? = stream;
            world.promised(name, promise);
        }
        Err(e) => world.refused(&e),
    }
    Ok(())
}

/// Parses one record into the facts that a puller would derive from it.
fn fact(world: &World, stream: &mut Stream, record: &str) -> Result<Vec<Fact>, String> {
    if let Some(rest) = record.strip_prefix("fills ") {
        let mut facts = fact(world, stream, &format!("wrote {rest}"))?;
        if let [Fact::Branch { after, .. }] = &mut facts[..] {
            after.push(BranchId::every_earlier(stream.number));
        }
        return Ok(facts);
    }

    let words: Vec<&str> = record.split_whitespace().collect();
    let at = OpId::new(stream.checkpoint.term + 1, 0);
    let tablets = |names: &str| {
        names.split(',').map(|name| world.tablet(name)).collect::<Result<Vec<_>, _>>()
    };
    let after = |stream: &Stream, words: &[&str]| -> Result<Vec<BranchId>, String> {
        let ["after", names] = words else {
            return if words.is_empty() { Ok(vec![]) } else { Err("after T,U".into()) };
        };
        let opened = names
            .split(',')
            .map(|name| stream.opened.get(name).copied().ok_or(format!("no branch of {name}")));
        opened.map(|opened| Ok(BranchId { stream: stream.number, opened: opened? })).collect()
    };
    let known = |stream: &Stream, name: &str| stream.opened.get(name).copied();

    let fact = match words[..] {
        ["marked", id, part, name, ref rest @ ..] => {
            let (part, of) = part.split_once('/').ok_or("marked M 1/2")?;
            let marker = Marker::Part {
                id: id.into(),
                number: number(part)? as u32,
                of: number(of)? as u32,
            };
            let mut facts = fact(world, stream, &format!("commit-one {name} {}", rest.join(" ")))?;
            facts.insert(1, Fact::Marked { transaction: source(name), at, marker });
            return Ok(facts);
        }
        ["span", first, count, into, "at", time] => {
            let (server, xid) = first.split_once(':').ok_or("span SERVER:XID")?;
            let (xid, time) = (number(xid)? as u32, micros(time)?);
            let commit =
                |n| OrdinaryCommit { end: at.term + n, xid: xid + n as u32, time, writes: 1 };
            let commits = Vec::from_iter((0..number(count)?).map(commit));
            stream.checkpoint = commits.last().map_or(at, OrdinaryCommit::position);
            let first = SourceTransactionId::ordinary(server, xid);
            return Ok(vec![Fact::Span { first, tablets: tablets(into)?, commits }]);
        }
        ["to", upto] => {
            stream.checkpoint = position(upto)?;
            return Ok(vec![]);
        }
        // So many unknown transactions that the entry has space for only one or two more short
        // items.
        ["not-running", "many"] => {
            let transactions =
                (0..(ENTRY_BYTES - 120) / 24).map(|n| source(&format!("?{n}"))).collect();
            return Ok(vec![Fact::NotRunning { transactions }]);
        }
        ["acknowledge", upto] => {
            stream.acknowledged = position(upto)?;
            return Ok(vec![]);
        }
        ["head", head] => {
            stream.head = number(head)?;
            return Ok(vec![]);
        }
        ["created", name] => Fact::Created { transaction: source(name), at },
        ["pending", name] => Fact::Pending { transaction: source(name) },
        ["wrote", name, records, into, ref rest @ ..] => {
            let opened = *stream.opened.entry(name.to_owned()).or_insert(at);
            let records = number(records)?;
            let tablets = tablets(into)?;
            let after = after(stream, rest)?;
            Fact::Branch {
                transaction: source(name),
                opened,
                records,
                tablets,
                after,
                applying: None,
            }
        }
        ["applying", name, ref of @ ..] => {
            let opened = *stream.opened.entry(name.to_owned()).or_insert(at);
            let records = match of {
                [] => None,
                ["of", records] => Some(number(records)?),
                _ => return Err("applying T of 2".into()),
            };
            let applying = Some(ApplyingFact { at, records, ..ApplyingFact::default() });
            let transaction = source(name);
            Fact::Branch {
                transaction,
                opened,
                records: 0,
                tablets: vec![],
                after: vec![],
                applying,
            }
        }
        ["commit", name, "at", time, ref of @ ..] => {
            let involved = match of {
                [] => Involvement::OnlyThisStream,
                ["of", involved] => Involvement::Listed(
                    involved
                        .split(',')
                        .map(|one| involved_stream(world, one))
                        .collect::<Result<_, _>>()?,
                ),
                _ => return Err("commit T at 100 of a:2,b".into()),
            };
            Fact::Commit {
                transaction: source(name),
                branch: None,
                at,
                time: micros(time)?,
                involved,
            }
        }
        ["aborted", name] => Fact::Aborted { transaction: source(name), branch: None, at },
        ["safe", time] => Fact::SafeTime { time: micros(time)? },
        ["not-running", ref names @ ..] => {
            Fact::NotRunning { transactions: names.iter().map(|name| source(name)).collect() }
        }
        ["split", ref children @ ..] => {
            let children = children
                .iter()
                .map(|name| world.streams.get(*name).map_or(SourceTabletId(99), |s| s.number));
            Fact::Split { children: children.collect(), at }
        }
        [verb @ ("prepare" | "prepared"), name, records, into, ref rest @ ..] => {
            let (prepared_at, rest) = match rest {
                [time, rest @ ..] if time.starts_with('@') => (micros(&time[1..])?, rest),
                rest => (HybridTime::MIN, rest),
            };
            let after = after(stream, rest)?;
            let opened = if verb == "prepare" {
                at
            } else {
                *stream.opened.get(name).ok_or("the transaction wrote nothing")?
            };
            stream.opened.insert(name.to_owned(), opened);
            let applying = Some(ApplyingFact { at, prepared_at, ..ApplyingFact::default() });
            let records = number(records)?;
            let tablets = tablets(into)?;
            Fact::Branch { transaction: source(name), opened, records, tablets, after, applying }
        }
        [verb @ ("commit-prepared" | "commit-guessed"), name, "at", time] => {
            // A transaction that this stream never prepared gets a position that no branch has.
            let branch = Some(known(stream, name).unwrap_or(OpId::new(0, 7)));
            let is_unique = verb == "commit-prepared";
            let involved = if is_unique { Involvement::Discovered } else { Involvement::Guessed };
            Fact::Commit { transaction: source(name), branch, at, time: micros(time)?, involved }
        }
        ["rollback-prepared", name] => {
            let branch = Some(known(stream, name).unwrap_or(OpId::new(0, 7)));
            Fact::Aborted { transaction: source(name), branch, at }
        }
        ["late", name, records, into, prepared_at, "at", time, ref rest @ ..] => {
            let after = after(stream, rest)?;
            stream.opened.insert(name.to_owned(), at);
            let prepared_at = micros(prepared_at.trim_start_matches('@'))?;
            let applying = Some(ApplyingFact { at, prepared_at, ..ApplyingFact::default() });
            let records = number(records)?;
            let tablets = tablets(into)?;
            let transaction = source(name);
            let branch = Some(at);
            let involved = Involvement::Discovered;
            let time = micros(time)?;
            stream.checkpoint = at;
            return Ok(vec![
                Fact::Branch {
                    transaction: transaction.clone(),
                    opened: at,
                    records,
                    tablets,
                    after,
                    applying,
                },
                Fact::Commit { transaction, branch, at, time, involved },
            ]);
        }
        [verb @ ("commit-one" | "commit-part"), name, records, into, "at", time, ref rest @ ..] => {
            let after = after(stream, rest)?;
            stream.opened.insert(name.to_owned(), at);
            let applying = Some(ApplyingFact { at, ..ApplyingFact::default() });
            let records = number(records)?;
            let tablets = tablets(into)?;
            let transaction = source(name);
            let involved = if verb == "commit-one" {
                Involvement::OnlyThisStream
            } else {
                Involvement::Discovered
            };
            let branch = Some(at);
            let time = micros(time)?;
            stream.checkpoint = at;
            return Ok(vec![
                Fact::Branch {
                    transaction: transaction.clone(),
                    opened: at,
                    records,
                    tablets,
                    after,
                    applying,
                },
                Fact::Commit { transaction, branch, at, time, involved },
            ]);
        }
        _ => return Err("no such record".into()),
    };
    stream.checkpoint = at;
    Ok(vec![fact])
}

fn involved_stream(world: &World, text: &str) -> Result<InvolvedStream, String> {
    let (name, records) = match text.split_once(':') {
        Some((name, records)) => (name, Some(number(records)?)),
        None => (text, None),
    };
    let stream = world.streams.get(name).ok_or_else(|| format!("no stream {name}"))?.number;
    Ok(InvolvedStream { stream, records })
}

/// Parses a source transaction ID: `T` is the first use of an ID, and `T#1` the next.
fn source(name: &str) -> SourceTransactionId {
    match name.split_once('#') {
        Some((id, incarnation)) => SourceTransactionId {
            incarnation: incarnation.parse().unwrap_or_default(),
            ..SourceTransactionId::first(id.as_bytes())
        },
        None => SourceTransactionId::first(name.as_bytes()),
    }
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("{text} is not a number"))
}

fn position(text: &str) -> Result<OpId, String> {
    Ok(OpId::new(number(text)?, 0))
}

fn micros(text: &str) -> Result<HybridTime, String> {
    Ok(HybridTime::from_micros(number(text)?))
}
