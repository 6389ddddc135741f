"""Arguments of ``structlearn data`` and its subcommands."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.cli.epilogs import DATA_PACK
from structlearn.jobs.cli.shared_options import FlagHelpGroup, JsonFlag, PathExpandingTyper

if TYPE_CHECKING:
    from structlearn.hpc.config.sections.data_images import ImageColumns

data = PathExpandingTyper(cls=FlagHelpGroup, invoke_without_command=True)

_Images = Annotated[
    Path, typer.Argument(help="A folder with one subfolder per class, tar shards, a table of paths, or a packed file.")
]
_PathColumn = Annotated[str | None, typer.Option(help="A table's column of paths; default: found.")]
_LabelColumn = Annotated[
    str | None, typer.Option(help="A table's column of classes, or their key in JSON; default: found.")
]
_SplitColumn = Annotated[str | None, typer.Option(help="A table's column of splits; default: found.")]
_ImageNet = Annotated[bool, typer.Option("--imagenet", help="The folder is laid out as ImageNet is published.")]


def _named_columns(path: str | None, label: str | None, split: str | None) -> "ImageColumns":
    from structlearn.hpc.config.sections.data_images import ImageColumns  # pydantic would slow down --help

    return ImageColumns(path=path, label=label, split=split)


@data.callback()
def data_sets(context: typer.Context, as_json: JsonFlag = False) -> None:
    """List the available datasets, or pack, describe and verify images (your own or ImageNet)."""
    if context.invoked_subcommand is None:
        from structlearn.jobs.commands.list_builtins import print_datasets

        raise typer.Exit(print_datasets(as_json=as_json))
    if as_json:
        raise ConfigError(f"--json: give it after {context.invoked_subcommand}")


@data.command("pack", epilog=DATA_PACK)
def data_pack(
    folder: _Images,
    out: Annotated[Path, typer.Option(help="The file to write.")],
    imagenet: _ImageNet = False,
    size: Annotated[int | None, typer.Option(help="Maximum shorter side in pixels; default: keep.", min=1)] = None,
    quality: Annotated[
        int | None, typer.Option(help="JPEG quality; without --size, re-encodes all images.", min=1, max=100)
    ] = None,
    path_column: _PathColumn = None,
    label_column: _LabelColumn = None,
    split_column: _SplitColumn = None,
    as_json: JsonFlag = False,
) -> None:
    """Pack image files into one HDF5 file. If it is interrupted, run it again to resume."""
    from structlearn.jobs.commands.image_data import pack_command

    columns = _named_columns(path_column, label_column, split_column)
    raise typer.Exit(
        pack_command(folder, out, imagenet=imagenet, size=size, quality=quality, as_json=as_json, columns=columns)
    )


@data.command("info")
def data_info(
    path: _Images,
    imagenet: _ImageNet = False,
    path_column: _PathColumn = None,
    label_column: _LabelColumn = None,
    split_column: _SplitColumn = None,
    as_json: JsonFlag = False,
) -> None:
    """Show the number of images and classes, and the image sizes."""
    from structlearn.jobs.commands.image_data import info_command

    columns = _named_columns(path_column, label_column, split_column)
    raise typer.Exit(info_command(path, imagenet=imagenet, as_json=as_json, columns=columns))


@data.command("verify")
def data_verify(
    path: _Images,
    imagenet: _ImageNet = False,
    path_column: _PathColumn = None,
    label_column: _LabelColumn = None,
    split_column: _SplitColumn = None,
    as_json: JsonFlag = False,
) -> None:
    """Decode all images, and list those that cannot be read (exit code 1 if there are any)."""
    from structlearn.jobs.commands.image_data import verify_command

    columns = _named_columns(path_column, label_column, split_column)
    raise typer.Exit(verify_command(path, imagenet=imagenet, as_json=as_json, columns=columns))
