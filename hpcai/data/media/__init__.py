"""The arithmetic behind the transforms of images and sounds."""
