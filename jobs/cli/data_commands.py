"""Arguments of ``structlearn data`` and its subcommands."""

from pathlib import Path
from typing import Annotated

import typer

from structlearn.hpc.errors import ConfigError
from structlearn.jobs.cli.path_expansion import PathExpandingTyper
from structlearn.jobs.cli.shared_options import JsonFlag

data = PathExpandingTyper(invoke_without_command=True)

_Images = Annotated[Path, typer.Argument(help="A folder with a folder for each class, or a packed file.")]
_ImageNet = Annotated[bool, typer.Option("--imagenet", help="The folder is laid out as ImageNet is published.")]


@data.callback()
def data_sets(context: typer.Context, as_json: JsonFlag = False) -> None:
    """List the data sets that there are; or pack, describe and verify images, your own or ImageNet."""
    if context.invoked_subcommand is None:
        from structlearn.jobs.commands.list_builtins import list_datasets as show

        raise typer.Exit(show(as_json=as_json))
    if as_json:
        raise ConfigError(f"--json: give it after {context.invoked_subcommand}")


@data.command("pack")
def data_pack(
    folder: _Images,
    out: Annotated[Path, typer.Option(help="The file to write.")],
    imagenet: _ImageNet = False,
    size: Annotated[int | None, typer.Option(help="Pixels of the shorter side at most; left out: all.", min=1)] = None,
    quality: Annotated[
        int | None, typer.Option(help="Of JPEG files that are written; without --size, of all images.", min=1, max=100)
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Pack image files into one HDF5 file. Running it again goes on where it was stopped."""
    from structlearn.jobs.commands.image_data import pack_command

    raise typer.Exit(pack_command(folder, out, imagenet=imagenet, size=size, quality=quality, as_json=as_json))


@data.command("info")
def data_info(path: _Images, imagenet: _ImageNet = False, as_json: JsonFlag = False) -> None:
    """Say how many images and classes there are, and how large they are."""
    from structlearn.jobs.commands.image_data import info_command

    raise typer.Exit(info_command(path, imagenet=imagenet, as_json=as_json))


@data.command("verify")
def data_verify(path: _Images, imagenet: _ImageNet = False, as_json: JsonFlag = False) -> None:
    """Decode all images, and name those that cannot be read (then the exit code is 1)."""
    from structlearn.jobs.commands.image_data import verify_command

    raise typer.Exit(verify_command(path, imagenet=imagenet, as_json=as_json))
