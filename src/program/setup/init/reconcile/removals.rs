//! Moves the sources that the command line lacks from the configuration to the inventory.
//!
//! A source is never removed merely because it is missing. The command line must name it, and say
//! what happens to its rows.

use super::Revision;
use super::document::{SERVER_LISTS, text};
use crate::init::installed::Entry;
use crate::init::report::listed;
use untorn_control::config::inventory::{FormerSource, Inventory, RemovedRows};

impl Revision<'_> {
    pub(super) fn remove_sources(&mut self, missing: &[&Entry], inventory: &mut Inventory) {
        let installed = self.installed;
        let is_missing = |entry: &Entry| missing.iter().any(|other| other.name == entry.name);
        let remaining = Vec::from_iter(installed.sources().filter(|entry| !is_missing(entry)));
        if remaining.is_empty() {
            self.refuse(
                "none of these is a source of the installation; check the URLs. To replace all \
                 sources, add the new ones first"
                    .to_owned(),
            );
            return;
        }

        for entry in missing {
            let Some(rows) = self.chosen_rows(&entry.name) else { continue };
            let is_first = installed.sources().next().is_some_and(|it| it.name == entry.name);
            if is_first && installed.has_way_back() {
                self.refuse(format!(
                    "cannot remove {}, which has the transaction log of the way back",
                    entry.name
                ));
            }
            for list in SERVER_LISTS {
                self.document.retain(list, |other| text(other, "name") != entry.name);
            }
            let what = if rows == RemovedRows::Keep { "keep" } else { "delete" };
            self.change(format!("remove {}, drop its slot, and {what} its rows", entry.name));
            let successor = remaining.iter().find(|other| other.schema == entry.schema);
            self.hand_over_shared_tables(&entry.name, successor.map(|it| it.name.as_str()));

            self.differences.removed.push(entry.name.clone());
            inventory
                .set_former(FormerSource { rows: Some(rows), ..installed.as_former_source(entry) });
        }
        self.revise_former_sources(inventory);
    }

    /// Returns what happens to the rows of a missing source, or refuses to remove it.
    fn chosen_rows(&mut self, name: &str) -> Option<RemovedRows> {
        let options = self.options;
        let can_keep = !options.to.is_empty();
        let chosen = options.removals.iter().find(|removal| removal.name == name);
        match chosen.map(|removal| removal.rows) {
            Some(RemovedRows::Keep) if !can_keep => {
                self.refuse(format!(
                    "the rows of {name} cannot be kept, because the built-in store deletes those of \
                     a removed source"
                ));
                None
            }
            Some(rows) => Some(rows),
            None if options.is_rollback => {
                self.refuse(format!(
                    "init.sources lacks the source {name}, which a rollback cannot remove; upgrade \
                     to the earlier values instead, and add it to init.removedSources"
                ));
                None
            }
            None => {
                self.refuse(match options.values {
                    Some(_) => format!(
                        "init.sources lacks the source {name}; to remove it, add it to \
                         init.removedSources, with `rows: keep` or `rows: delete`"
                    ),
                    None => format!(
                        "the source {name} is not given; to remove it, add --remove {name}, which \
                         keeps its rows, or --remove-with-rows {name}"
                    ),
                });
                None
            }
        }
    }

    /// Records a changed choice about the rows of sources that an earlier run has removed.
    fn revise_former_sources(&mut self, inventory: &mut Inventory) {
        let Self { options, installed, .. } = *self;
        let mut deletes = false;
        for removal in &options.removals {
            let name = &removal.name;
            let mut former = inventory.former_sources.iter_mut();
            let Some(source) = former.find(|source| source.name == *name) else {
                if installed.sources().all(|entry| entry.name != *name) {
                    self.warn(format!(
                        "{name} is no source of this installation, and stays as it is"
                    ));
                }
                continue;
            };
            let is_new = self.differences.removed.contains(name);
            match (source.rows, removal.rows) {
                (Some(RemovedRows::Keep), RemovedRows::Delete) => {
                    source.rows = Some(RemovedRows::Delete);
                    self.change(format!("delete the rows of {name}"));
                    deletes = true;
                }
                (Some(RemovedRows::Delete), RemovedRows::Keep) => {
                    self.refuse(format!("the rows of {name} are deleted, and cannot be kept"));
                }
                (Some(RemovedRows::Delete), RemovedRows::Delete) => deletes |= is_new,
                _ => {}
            }
        }
        if !deletes || options.to.is_empty() {
            return;
        }

        let is_kept = |source: &&FormerSource| source.rows == Some(RemovedRows::Keep);
        let kept = inventory.former_sources.iter().filter(is_kept).map(|source| &source.name);
        let kept = Vec::from_iter(kept);
        if kept.is_empty() {
            self.warn(
                "to delete rows from tables that other sources share, untorn copies all tables \
                 again; readers keep the old rows until then, and excluded tables keep theirs"
                    .to_owned(),
            );
        } else {
            self.refuse(format!(
                "the rows of one removed source cannot be deleted without those of {}; delete these \
                 too, or keep all",
                listed(&kept)
            ));
        }
    }
}
