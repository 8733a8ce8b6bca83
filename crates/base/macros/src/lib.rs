//! The attribute [`macro@boxed`].

use proc_macro::TokenStream;
use quote::{ToTokens, quote};
use syn::{FnArg, ItemFn, Pat, ReturnType, parse_macro_input, parse_quote};

/// Makes an `async fn` return a `cairn_stdx::BoxedFuture`, so that its own crate compiles it. Otherwise each crate that
/// awaits it does. A call then costs one allocation, and callers need no change.
#[proc_macro_attribute]
pub fn boxed(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as syn::parse::Nothing);
    match box_body(parse_macro_input!(item as ItemFn)) {
        Ok(function) => function.into_token_stream().into(),
        Err(error) => error.into_compile_error().into(),
    }
}

fn box_body(mut function: ItemFn) -> syn::Result<ItemFn> {
    let signature = &mut function.sig;
    if signature.asyncness.take().is_none() {
        return Err(syn::Error::new_spanned(&signature.ident, "only an async function can be boxed"));
    }
    if let Some(parameter) = signature.generics.type_params().next() {
        return Err(syn::Error::new_spanned(parameter, "a generic function is compiled by its callers even if boxed"));
    }
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    signature.output = parse_quote!(-> ::cairn_stdx::BoxedFuture<impl ::core::future::Future<Output = #output>>);
    // An async function owns all its parameters until it ends, and then drops the last one first. An async block owns
    // only what it mentions, and drops that in the order of mention.
    let parameters = signature.inputs.iter().rev().map(name_of).collect::<syn::Result<Vec<_>>>()?;
    let statements = &function.block.stmts;
    function.block = parse_quote!({
        ::cairn_stdx::BoxedFuture::new(async move {
            #(let _ = &#parameters;)*
            // An async block has no syntax for its result type, which `?` and coercions need.
            #[allow(unreachable_code, reason = "the type may have no values")]
            if let Some(never) = None::<#output> {
                return never;
            }
            #(#statements)*
        })
    });
    Ok(function)
}

fn name_of(parameter: &FnArg) -> syn::Result<&dyn ToTokens> {
    match parameter {
        FnArg::Receiver(receiver) => Ok(&receiver.self_token),
        FnArg::Typed(typed) => match &*typed.pat {
            Pat::Ident(binding) => Ok(&binding.ident),
            pattern => Err(syn::Error::new_spanned(pattern, "each parameter of a boxed function needs a name")),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_boxed_is_refused_with_the_reason() {
        for (source, reason) in
            [("fn f() {}", "only an async"), ("async fn f<T>() {}", "generic"), ("async fn f(_: u8) {}", "a name")]
        {
            let error = box_body(syn::parse_str(source).unwrap()).err().unwrap();
            assert!(error.to_string().contains(reason), "{source}: {error}");
        }
    }
}
