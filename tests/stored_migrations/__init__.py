"""Migration files in the form that django-syzygy wrote. Never change them."""
