//! Events that affect servers or untorn itself, and operators' commands.

use super::super::schedule::Action::{self, Migrate, Restore, Resume, TakeImage, Wait, Write};
use super::super::schedule::{Event, On, Replica};
use super::{Draw, Kind, UNTORN, event, write};

pub const KINDS: &[Kind] = &[
    ("add-server", |_| event("", [Action::Finish, Action::AddServer], [])),
    ("remove-server", |draw| event("", [Action::Finish, Action::RemoveServer(draw.source())], [])),
    ("restore", restore),
    ("failover", |draw| event("", [Action::Promote(draw.source())], [])),
    ("crash", crash),
    ("lose-slot", lose_slot),
    ("lose-data-directory", |_| event(UNTORN, [Action::LoseDataDirectory, Resume], [])),
    ("rebuild", |_| {
        event("", [Action::Checkpoint, Action::Command("recopy --all".to_owned())], [])
    }),
    ("open-transfer", open_transfer),
    ("restart", |_| event(UNTORN, [Action::Kill, Resume], [])),
    ("recopy", recopy),
    ("repair", repair),
    ("retry", |_| event("", [Action::Command("retry".to_owned())], [])),
];

pub const HOLDS: &[Kind] = &[
    ("stop", |_| event(UNTORN, [Action::Stop], [Resume])),
    ("kill", |_| event(UNTORN, [Action::Kill], [Resume])),
    ("behind", behind),
];

fn behind(draw: &mut Draw) -> Event {
    let locks = draw.setup.replica != Replica::Embedded && draw.coin();
    event(UNTORN, [if locks { Action::LockReplica } else { Action::Freeze }], [Resume])
}

/// Restores a source from an image of its disk, which includes the slot.
fn restore(draw: &mut Draw) -> Event {
    let source = draw.source();
    let table = draw.table();
    let on = On::One(source);
    // With a promotion on both sides of the restore, two histories have the same timeline number.
    let (promoted_before, promoted_after) =
        draw.pick(&[(false, false), (false, false), (false, true), (true, true)]);
    let unseen = draw.coin();

    let mut now = vec![TakeImage(source)];
    now.extend(promoted_before.then_some(Action::Promote(source)));
    now.extend([write(on, table), Wait(2_000)]);
    let mut later = Vec::from_iter(unseen.then_some(Action::Stop));
    later.push(Restore(source));
    later.extend(promoted_after.then_some(Action::Promote(source)));
    later.push(write(on, "ledger"));
    if draw.coin() {
        // Advance the WAL past untorn's position.
        later.extend([Write(on, "SELECT pg_switch_wal()".to_owned()), write(on, "ledger")]);
    }
    later.extend(unseen.then_some(Resume));
    event("image", now, later)
}

fn crash(draw: &mut Draw) -> Event {
    let of_replica = draw.setup.replica != Replica::Embedded && draw.coin();
    event("", [if of_replica { Action::CrashReplica } else { Action::Crash(draw.source()) }], [])
}

fn lose_slot(draw: &mut Draw) -> Event {
    let source = draw.source();
    event("", [Action::DropSlot(source), write(On::One(source), "ledger")], [])
}

/// A two-phase transaction stays prepared on all sources but one while other things happen.
fn open_transfer(draw: &mut Draw) -> Event {
    // Only a gid of a unique kind, such as PgDog's, lets later transactions pass.
    let gid = format!("__pgdog_2pc_{}_0", draw.name("open"));
    let first = draw.source();
    let prepare = format!("BEGIN; SELECT lab.insert('ledger', 1); PREPARE TRANSACTION '{gid}'");
    let commit = |on| Migrate(on, format!("COMMIT PREPARED '{gid}'"));
    event(
        "ledger",
        [Migrate(On::All, prepare), commit(On::One(first))],
        [commit(On::AllBut(first))],
    )
}

fn recopy(draw: &mut Draw) -> Event {
    let table = format!("--table public.{}", if draw.coin() { draw.table() } else { "accounts" });
    let server = format!("--server {}", draw.pick(&["a", "b"]));
    let args = draw.pick(&[table.as_str(), &server, &format!("{table} {server}")]).to_owned();
    event("", [Action::Command(format!("recopy {args}"))], [])
}

/// Repairs a table. A checkpoint comes first, so that untorn has no reason to refuse the recopy.
fn repair(draw: &mut Draw) -> Event {
    let table = draw.table();
    event(table, [Action::Checkpoint, Action::Repair(table.to_owned())], [])
}
