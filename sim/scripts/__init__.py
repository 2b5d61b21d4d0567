"""Scripts: fixed orders of events that random schedules hardly ever produce. Some rules matter only then.

A script fixes the order of crashes, messages, writes and lies. The seed draws the times, nodes and clients.
director.py has the actions that scripts can use. Add a new script here and to `SCRIPT_NEEDS` in sim/settings.py.
"""

from __future__ import annotations

from typing import Final

from sim.scripts import (
    abandoned,
    clocks,
    epochs,
    exact,
    exact_epochs,
    fields,
    joining,
    lasting,
    losses,
    recovery,
    unfinished,
)

#: Each script is a generator that takes a `Director`. Each `yield` is a wait in microseconds.
SCRIPTS: Final = {
    script.__name__: script
    for script in (
        clocks.edge_of_the_clock,
        recovery.late_for_recovery,
        recovery.answered_then_forgot,
        recovery.taken_and_lost,
        recovery.two_reports,
        epochs.revoked_meanwhile,
        fields.part_of_a_key,
        fields.totals_to_come,
        fields.deletion_undone,
        fields.begun_again,
        exact.lock_forgotten,
        exact.old_ballot,
        exact.lost_and_back,
        epochs.two_halves,
        epochs.stamp_of_before,
        epochs.acks_of_two_epochs,
        epochs.joined_on_hearsay,
        epochs.answer_of_who_joined,
        exact_epochs.lock_of_before,
        exact_epochs.ballot_of_before,
        exact_epochs.votes_of_who_joined,
        exact_epochs.revoked_lock,
        epochs.restart_while_sealed,
        recovery.stale_first_report,
        recovery.deleted_register,
        recovery.reaped_too_soon,
        recovery.only_floors_remain,
        epochs.revoked_write_back,
        clocks.overtaken_twice,
        fields.revoked_tombstone,
        exact.read_then_forgotten,
        exact.missed_for_good,
        exact.deleted_for_good,
        joining.written_while_joining,
        joining.old_the_second_time,
        joining.gone_with_its_writer,
        joining.handed_over,
        losses.loss_accepted,
        losses.deleted_then_lost,
        exact_epochs.read_while_joining,
        recovery.deleted_at_one_node,
        losses.read_while_silent,
        losses.split_accepted,
        recovery.hidden_by_half,
        fields.two_generations,
        fields.field_across_epochs,
        lasting.reaped_while_behind,
        lasting.lacked_and_denied,
        lasting.created_twice,
        lasting.created_and_timed_out,
        lasting.many_siblings,
        lasting.deleted_while_away,
        lasting.recovered_late,
        lasting.missed_below_the_floor,
        abandoned.half_written,
        fields.replaced_sibling,
        recovery.promise_lost,
        unfinished.base_held_back,
        unfinished.base_at_absent_nodes,
        unfinished.deletion_at_one_node,
        unfinished.revoked_while_behind,
        unfinished.revoked_while_behind_exact,
        lasting.quota_while_behind,
        unfinished.late_base_with_liars,
        unfinished.base_below_a_floor,
    )
}
