"""The commands ``reload`` and ``config show``. [IO]"""

from storage_model.protocol.management import JsonObject
from target.configuration.document import config_document
from target.management.context import Arguments, Context


async def reload(context: Context, arguments: Arguments) -> JsonObject:
    """Read the configuration files again, and apply them."""
    async with context.this_site():
        return {"site": context.array.config.site_name, "changes": await context.apply({})}


async def show_config(context: Context, arguments: Arguments) -> JsonObject:
    """Return the configuration in effect, including offline volumes."""
    return config_document(context.reloader.config)
