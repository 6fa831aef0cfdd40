"""Process-level infrastructure shared by the array, the shim and pairvol. [IO]"""
