"""The commands of `quorumcache admin` that change settings of the whole cluster, or draft an edited file."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from quorumcache.cli.admin.drafts import ApplyOption, OutOption, draft_change, given
from quorumcache.cli.admin.plan import current
from quorumcache.cli.durations import duration_option
from quorumcache.cli.options import ClusterOption
from quorumcache.errors import Misuse


def set_cluster(
    f: Annotated[
        int | None, typer.Option("--f", help="Faulty nodes in each group. To lower it, all nodes have to stop.")
    ] = None,
    shards: Annotated[int | None, typer.Option(help="The number of shards. All nodes have to stop for this.")] = None,
    admins_needed: Annotated[int | None, typer.Option(help="How many administrators have to sign a change.")] = None,
    grace_ms: Annotated[
        int | None,
        duration_option(
            unit="milliseconds",
            is_whole=True,
            help="How long clients wait for more answers after a quorum has answered.",
        ),
    ] = None,
    oldest_epoch: Annotated[
        int | None, typer.Option(help="Drop all entries that were written in epochs below this number.")
    ] = None,
    out: OutOption = None,
    apply_with: ApplyOption = None,
    cluster: ClusterOption = None,
) -> None:
    """Draft new settings for the whole cluster. Settings that you do not name stay as they are.

    Example: [bold]quorumcache admin set-cluster --f 2[/bold]
    """
    from quorumcache.core.config import amend

    grace_us = None if grace_ms is None else 1000 * grace_ms
    settings = given(f=f, shards=shards, admins_needed=admins_needed, grace_us=grace_us, oldest_epoch=oldest_epoch)
    file, config = current(cluster)
    draft_change(file, config, amend.set_cluster(config, **settings), out, apply_with)


def form_teams(out: OutOption = None, apply_with: ApplyOption = None, cluster: ClusterOption = None) -> None:
    """Draft one step towards full teams. The nodes of a team serve the same shards, which makes writes cheaper.

    Sign and apply the draft. Repeat this until the command says that the teams are full.

    Example: [bold]quorumcache admin form-teams --cluster my-cluster[/bold]
    """
    from quorumcache.core.config import amend

    file, config = current(cluster)
    draft_change(file, config, amend.form_teams(config), out, apply_with)


def accept_loss(out: OutOption = None, apply_with: ApplyOption = None, cluster: ClusterOption = None) -> None:
    """Draft that blocked exact keys can be written again, as after more than f nodes of a group lost their memory.

    Nodes cannot know whether the remaining values of such keys are the latest ones, so they refuse to change them. With
    this change, they take the latest value that any node still has. That value may be old: a counter may fall, and a
    lock may get a second holder. A key that more than f other nodes have forgotten is dropped. All other keys stay.

    A node that started empty also stops waiting for peers that are gone, and goes on without its older plain keys.
    A node that cannot fetch some keys takes them from f+1 nodes. quorumcache status stops failing for the loss.

    First start all nodes that you can, and wait until quorumcache status --deep names the keys.

    Example: [bold]quorumcache admin accept-loss --cluster my-cluster[/bold]
    """
    from quorumcache.core.config import amend

    file, config = current(cluster)
    draft_change(file, config, amend.accept_loss(config), out, apply_with)


def draft(
    edited: Annotated[Path, typer.Argument(help="A copy of cluster.toml that you have edited.")],
    out: OutOption = None,
    apply_with: ApplyOption = None,
    cluster: ClusterOption = None,
) -> None:
    """Draft all changes in an edited copy of cluster.toml. Leave its epoch and its signatures as they are.

    Use this for several changes in one epoch, or for a change that has no command of its own.

    Example: [bold]cp my-cluster/cluster.toml edited.toml[/bold], edit the copy, then [bold]quorumcache admin draft
    edited.toml --cluster my-cluster[/bold]
    """
    from quorumcache.core.config.succession import removal_epoch_for
    from quorumcache.files.signing import read_draft

    file, config = current(cluster)
    wanted = read_draft(edited).configuration
    if wanted.previous not in (config.previous, config.digest):
        raise Misuse(
            f"{edited} is not a copy of epoch {config.epoch}, so it could undo other changes. Edit a new copy of {file}"
        )
    if wanted == config:
        raise Misuse(f"{edited} changes nothing: it has the same settings as {file}")
    successor = replace(wanted, epoch=config.epoch + 1, previous=config.digest)
    draft_change(file, config, replace(successor, removal_epoch=removal_epoch_for(successor, config)), out, apply_with)
