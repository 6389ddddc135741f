"""Arguments of ``structlearn data`` and its subcommands."""

from pathlib import Path
from typing import Annotated

import typer

from structlearn.hpc.errors import ConfigError
from structlearn.jobs.cli.path_expansion import PathExpandingTyper
from structlearn.jobs.cli.shared_options import JsonFlag

data = PathExpandingTyper(invoke_without_command=True)

_Images = Annotated[Path, typer.Argument(help="A folder with one subfolder per class, or a packed file.")]
_ImageNet = Annotated[bool, typer.Option("--imagenet", help="The folder is laid out as ImageNet is published.")]


@data.callback()
def data_sets(context: typer.Context, as_json: JsonFlag = False) -> None:
    """List the available datasets, or pack, describe and verify images (your own or ImageNet)."""
    if context.invoked_subcommand is None:
        from structlearn.jobs.commands.list_builtins import print_datasets

        raise typer.Exit(print_datasets(as_json=as_json))
    if as_json:
        raise ConfigError(f"--json: give it after {context.invoked_subcommand}")


@data.command("pack")
def data_pack(
    folder: _Images,
    out: Annotated[Path, typer.Option(help="The file to write.")],
    imagenet: _ImageNet = False,
    size: Annotated[int | None, typer.Option(help="Maximum shorter side in pixels; default: keep.", min=1)] = None,
    quality: Annotated[
        int | None, typer.Option(help="JPEG quality; without --size, re-encodes all images.", min=1, max=100)
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Pack image files into one HDF5 file. If it is interrupted, run it again to resume."""
    from structlearn.jobs.commands.image_data import pack_command

    raise typer.Exit(pack_command(folder, out, imagenet=imagenet, size=size, quality=quality, as_json=as_json))


@data.command("info")
def data_info(path: _Images, imagenet: _ImageNet = False, as_json: JsonFlag = False) -> None:
    """Show the number of images and classes, and the image sizes."""
    from structlearn.jobs.commands.image_data import info_command

    raise typer.Exit(info_command(path, imagenet=imagenet, as_json=as_json))


@data.command("verify")
def data_verify(path: _Images, imagenet: _ImageNet = False, as_json: JsonFlag = False) -> None:
    """Decode all images, and list those that cannot be read (exit code 1 if there are any)."""
    from structlearn.jobs.commands.image_data import verify_command

    raise typer.Exit(verify_command(path, imagenet=imagenet, as_json=as_json))
